"""The order and length of the first line of ``status``, ``explain`` and ``verify``."""

import pytest

from agent.first_line import MAX_CHARS, Rank, Statement, first_line

DOWN = Statement(Rank.CAUSE, "", ["worker"], "is down")
ENDED = Statement(Rank.NOTE, "2 connections to shop/web failed 16s ago")


def failing(*names: str) -> Statement:
    return Statement(Rank.OUTAGE, "connections fail to", names, noun="Service")


def test_the_cause_comes_before_the_symptom() -> None:
    line = first_line([failing("shop/web", "shop/redis"), DOWN])
    assert line == "worker is down; connections fail to shop/web and shop/redis"


def test_statements_of_one_rank_keep_their_order() -> None:
    assert first_line([Statement(Rank.PROBLEM, "b"), Statement(Rank.PROBLEM, "a")]) == "b; a"


def test_a_note_does_not_contradict_the_all_clear() -> None:
    assert first_line([ENDED], all_clear="healthy") == f"healthy; {ENDED.text}"


@pytest.mark.parametrize("rank", [rank for rank in Rank if rank is not Rank.NOTE])
def test_any_other_statement_replaces_the_all_clear(rank: Rank) -> None:
    assert first_line([Statement(rank, "trouble")], all_clear="healthy") == "trouble"


def test_names_that_do_not_fit_are_counted() -> None:
    names = [f"shop/{'x' * 35}{number}" for number in range(50)]
    line = first_line([failing(*names)])
    assert line == f"connections fail to {names[0]}, {names[1]} and 48 more"


def test_a_count_replaces_a_later_name_that_is_too_long() -> None:
    line = first_line([DOWN, failing("x" * 127)])
    assert line == "worker is down; connections fail to 1 Service"


def test_the_first_name_is_never_cut() -> None:
    assert first_line([failing("x" * 127)]) == f"connections fail to {'x' * 127}"


def test_problems_that_do_not_fit_are_counted_but_notes_are_not() -> None:
    problems = [Statement(Rank.PROBLEM, letter * 60) for letter in "abc"]
    assert first_line([*problems, ENDED]) == f"{'a' * 60}; 2 more problems below"


def test_a_note_takes_no_room_from_the_names_of_an_outage() -> None:
    outage = failing(*(letter * 25 for letter in "abc"))
    assert first_line([outage, ENDED]) == outage.clause()


def test_long_text_is_cut_at_a_word_between_the_scope_and_the_suffix() -> None:
    line = first_line([Statement(Rank.CAUSE, "word " * 40)], scope="shop/web", suffix="(a sample)")
    assert line == f"shop/web: {' '.join(['word'] * 19)}... (a sample)"


@pytest.mark.parametrize("length", range(1, 60, 7))
def test_the_line_fits_whatever_the_length_of_ordinary_names(length: int) -> None:
    names = [letter * length for letter in "abcde"]
    statements = [Statement(rank, "something is at", names, noun="node") for rank in Rank]
    assert len(first_line(statements)) <= MAX_CHARS


@pytest.mark.parametrize(
    ("length", "line"), [(10, "{0}: because; {1}"), (55, "{0}; {1}")], ids=["room", "no room"]
)
def test_a_detail_gives_way_to_another_problem(length: int, line: str) -> None:
    first, second = "a" * length, "b" * 60
    statements = [Statement(Rank.CAUSE, first, detail="because"), Statement(Rank.OUTAGE, second)]
    assert first_line(statements) == line.format(first, second)

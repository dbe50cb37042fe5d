"""Helpers to format text for an 80-column terminal, and group lists."""

import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence

WIDTH = 80
MAX_NAMES = 3
#: Longer lines and paragraphs are truncated, because they may quote untrusted objects.
MAX_PARAGRAPH_CHARS = 4000
#: A password can contain an unescaped slash. So an ``@`` only counts as part of the path if the URL
#: starts with a well-formed host and port.
_USERINFO = re.compile(r"^(?!\s*(?:\w+://)?(?:[\w.-]+|\[.*\])(?::\d+)?/)(\s*\w+://|).*@", re.DOTALL)
#: Units for displaying an age, as (suffix, seconds). Much like kubectl, we switch to a larger unit
#: only when the value would be at least 2, so 119s is followed by 2m.
_AGE_UNITS = (("d", 86_400), ("h", 3600), ("m", 60))


def pluralize(number: int, one: str, many: str = "") -> str:
    """Format a count, as in "1 rule" or "1,240 rules". Pass ``many`` for an irregular plural."""
    plural = many or f"{one}s"
    noun = one if number == 1 else plural
    return f"{number:,} {noun}"


def format_age(seconds: int) -> str:
    """Return a duration in one unit, such as ``45s`` or ``3m``."""
    unit, size = next(((unit, size) for unit, size in _AGE_UNITS if seconds >= 2 * size), ("s", 1))
    return f"{seconds // size}{unit}"


def unique[T](items: Iterable[T]) -> list[T]:
    """Remove duplicates, keeping the items in order of first occurrence."""
    return list(dict.fromkeys(items))


def group_by[T, K](items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    """Group items by a key, preserving their order. The input need not be sorted."""
    groups: dict[K, list[T]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


def batched_by_length[T](
    items: Iterable[T], *, length: Callable[[T], float], limit: Callable[[], float]
) -> Iterator[list[T]]:
    """Group items, in order, up to a total length. A longer item gets its own batch.

    ``limit`` is called at the start of each batch, so the consumer can change it in between.
    """
    batch: list[T] = []
    room = 0.0
    for item in items:
        if batch and length(item) > room:
            yield batch
            batch = []
        if not batch:
            room = limit()
        batch.append(item)
        room -= length(item)
    if batch:
        yield batch


def abbreviate_list(names: Sequence[object], limit: int = MAX_NAMES, *, total: int = 0) -> str:
    """Return a list such as "a, b, c and 7 more". Pass ``total`` if ``names`` is only a sample."""
    shown = ", ".join(map(str, names[:limit]))
    omitted = (total or len(names)) - limit
    return f"{shown} and {omitted:,} more" if omitted > 0 else shown


def fitting_list(names: Sequence[object], width: int = 40) -> str:
    """Like ``abbreviate_list``, but with only as many names as fit in ``width``, or else one."""
    texts = [abbreviate_list(names, limit) for limit in range(MAX_NAMES, 0, -1)]
    return next((text for text in texts if len(text) <= width), texts[-1])


def truncate(text: str, limit: int = 600, *, keep_end: bool = False) -> str:
    """Keep at most ``limit`` characters of a string, adding an ellipsis if any were cut.

    With ``keep_end``, cut out the middle instead of the end.
    """
    if len(text) <= limit:
        return text
    half = limit // 2
    return f"{text[:half]} [...] {text[-half:]}" if keep_end else f"{text[:limit]}..."


def printable(text: str) -> str:
    """Backslash-escape unprintable characters so that they can't control the terminal."""
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)


def wrap_paragraph(
    text: str, first: int, rest: int, width: int = WIDTH, *, limit: int = MAX_PARAGRAPH_CHARS
) -> list[str]:
    """Wrap text, indenting the first line by ``first`` spaces and the others by ``rest``.

    Words are never split, even at hyphens, so a line can exceed ``width``. The text is first
    truncated to ``limit`` characters.
    """
    return textwrap.wrap(
        truncate(text, limit),
        width,
        initial_indent=" " * first,
        subsequent_indent=" " * rest,
        break_long_words=False,
        break_on_hyphens=False,
    )


def normalize_flag(name: str) -> str:
    """Replace underscores in a flag name with hyphens, as Kubernetes components accept both."""
    return name.replace("_", "-")


def in_namespace(service: str, namespace: str) -> bool:
    """Return whether ``service`` (``namespace/name[:port]``) passes the ``--namespace`` filter.

    An empty ``namespace`` matches everything. ``service`` is empty for results that concern the
    whole node rather than one Service, and such results always pass.
    """
    return not service or not namespace or service.startswith(f"{namespace}/")


def without_userinfo(url: str) -> str:
    """Remove ``user:password@`` from a URL, which may be malformed or have no scheme."""
    return _USERINFO.sub(r"\1", url)

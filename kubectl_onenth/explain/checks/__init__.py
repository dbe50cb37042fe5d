"""Stage 3 of ``kubectl onenth explain``: draw conclusions from the collected facts.

The checks do no I/O. ``CHECKS`` in ``pipeline.py`` lists them in order of precedence. ``Facts`` in
``facts.py`` has the data that they can use. A Pod or Service field is decoded only if it is
declared in ``kubectl_onenth/objects/``.

A conclusion is a fault by default, so give it ``Severity.NOTE`` unless a legitimate client can't
connect. Even a note appears on the report's first line, so a remark about a healthy Service belongs
in ``list_caveats`` in ``report.py``. After adding a check, run all of
``tests/extended/kubectl_onenth`` to see which other verdicts change.
"""

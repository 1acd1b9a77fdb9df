"""The public docstrings are complete, their examples run, and the generated reference page is current."""

import ast
import doctest
import os

import pytest

from api_reference import PAGE, REGENERATE, Item, all_items, omissions, render

EXAMPLES = {item.name: item.sections["Example"] for item in all_items() if "Example" in item.sections}


def test_the_reference_page_is_current():
    page = render()
    if os.getenv("STARLING_UPDATE_DOCS") == "1":
        PAGE.write_text(page, encoding="utf-8")
    if not PAGE.exists() or PAGE.read_text(encoding="utf-8") != page:
        pytest.fail(f"docs/reference/python.md is stale; regenerate it with: {REGENERATE}")


def test_every_public_parameter_is_documented():
    assert [f"{item.name}: {problem}" for item in all_items() for problem in omissions(item)] == []


def test_an_incomplete_docstring_is_detected():
    (function,) = ast.parse('def f(a, *, b) -> int:\n """Text.\n\n Args:\n  a: Text.\n  c: Text.\n """').body
    assert omissions(Item("starling.f", "starling", function)) == [
        "the parameter `b` is undocumented",
        "`c` is documented, but is not a parameter",
        "the return value is undocumented",
        "no example",
    ]


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_example_runs(name, tmp_path, monkeypatch):
    """Statements that need the binary or a coordinator are marked `doctest: +SKIP`."""
    monkeypatch.chdir(tmp_path)
    test = doctest.DocTestParser().get_doctest(EXAMPLES[name], {"__name__": "__main__"}, name, None, 0)
    result = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(test)
    assert test.examples and not result.failed

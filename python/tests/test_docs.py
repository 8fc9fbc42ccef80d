"""Every example of the manual works as shown, and every page stays within its word budget."""

import re
import subprocess
import sys
from pathlib import PurePath

import pages
import pytest
from support import ROOT

PAGES = sorted(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "python/README.md", "docs/*.md", "docs/[a-z]*/*.md")
    for path in ROOT.glob(pattern)
)

# The most words of prose that a page may have. The first matching pattern applies.
BUDGETS = {
    "README.md": 600,
    "docs/installation.md": 200,
    "docs/tutorials/*": 700,
    "docs/how-to/cache.md": 600,
    "docs/how-to/*": 500,
    "docs/operate/runbook.md": 2300,
    "docs/operate/*": 700,
    "docs/explanation/*": 800,
}
TOTAL_BUDGET = 21_500

TABLE_OF_THE_MANUAL = r"## The manual\n\n(?:\|.*\n)+\Z"

# The start of each figure in the README, and its case in the results of `scripts/bench-lab arrays`.
FIGURES = {
    "Reading 1,024 random rows": "read 1,024 random rows: time / Redis",
    "A step of sparse SGD": "step of sparse SGD: time / Ray",
    "Writing 1 MiB": "write 1 MiB: time / Redis",
    "Summing 768 MiB": "Dask sum, 768 MiB: time / Dask's own array",
}
ARRAY_RESULTS = "docs/internals/performance-notes.md"


def read(page):
    return (ROOT / page).read_text()


def budget(page):
    for pattern, words in BUDGETS.items():
        if PurePath("/", page).match("/" + pattern):
            return words
    return None


def prose_words(page):
    """Counts the words outside fenced blocks, comments and link targets.

    Tables count as prose, except for the README's table of the manual.
    """
    text = pages.BLOCK.sub("", read(page))
    if page == "README.md":
        text = re.sub(TABLE_OF_THE_MANUAL, "", text)
    text = re.sub(r"<!--.*?-->|(?<=\])\(.*?\)", "", text)
    return sum(1 for word in text.split() if re.search(r"\w", word))


def runs_here(page):
    """Whether the page has examples that need nothing beyond this test's environment."""
    if read(page).startswith("<!-- tested by "):
        return False
    for block in pages.blocks(read(page)):
        if block.language in ("pycon", "console") and not block.tester:
            return True
    return False


@pytest.mark.parametrize("page", [page for page in PAGES if runs_here(page)])
def test_examples_print_what_the_page_shows(page):
    subprocess.run([sys.executable, pages.__file__, ROOT / page], check=True)


@pytest.mark.parametrize("page", PAGES)
def test_every_block_has_a_test(page):
    for tester in re.findall(r"^ *<!-- tested by (\S+) -->$", read(page), re.MULTILINE):
        assert (ROOT / tester).is_file()
        # The shell's page is generated from its `help`, and its test runs the examples from there.
        if page != "docs/reference/shell.md":
            assert PurePath(page).name in read(tester), f"{tester} doesn't read {page}"

    outside_blocks = pages.BLOCK.sub("", read(page))
    blocks = pages.blocks(read(page))
    for block in blocks:
        is_directive = block.language.startswith("{")
        if is_directive or block.tester or block.language in ("pycon", "console", "text"):
            continue
        assert block.file_name, f"nothing runs the block at {page}:{block.line}"
        users = [other.code for other in blocks if other is not block]
        stem = PurePath(block.file_name).stem
        assert stem in "".join(users), f"no example uses {block.file_name}"
    assert not re.search(r"^ *```", outside_blocks, re.MULTILINE), "a block is not closed"


@pytest.mark.parametrize("page", [page for page in PAGES if budget(page)])
def test_a_page_stays_within_its_budget(page):
    assert prose_words(page) <= budget(page)
    for block in pages.blocks(read(page)):
        for line in block.code.splitlines():
            assert len(line) <= 79, "the site would cut this line off"


@pytest.mark.parametrize("page", PAGES)
def test_examples_can_be_pasted_into_the_interpreter(page):
    """Before Python 3.13, the interpreter needs an empty line after an indented block."""
    unfinished = r"^>>> (?:@|(?:class|def|for|if|try|while|with)\b).*\n(?:\.\.\. .*\n)++(?!\.\.\.$)"
    assert re.findall(unfinished, read(page), re.MULTILINE) == []


def test_the_manual_stays_within_its_budget():
    assert sum(prose_words(page) for page in filter(budget, PAGES)) <= TOTAL_BUDGET


def test_the_readme_ends_with_a_table_of_all_pages():
    [table] = re.findall(TABLE_OF_THE_MANUAL, read("README.md"))
    linked = set(re.findall(r"\]\((.*?)\)", table))
    assert set(PAGES) - linked == {"README.md", "python/README.md"}


@pytest.mark.parametrize(("start", "case"), FIGURES.items())
def test_a_figure_of_the_readme_is_the_measured_one(start, case):
    def times_ms(page, line_start):
        [line] = [line for line in read(page).splitlines() if line.startswith(line_start)]
        return [float(time) for time in re.findall(r"([\d.]+) ms", line)]

    ours, theirs = times_ms(ARRAY_RESULTS, f"| `{case}` |")
    # The README may round to two digits.
    assert times_ms("README.md", f"- {start}") == pytest.approx([ours, theirs], rel=0.05)


@pytest.mark.parametrize(
    "block",
    [
        "```pycon\n>>> 1 + 1\n3\n```",
        "```console\n$ echo one\ntwo\n```",
        "```console\n$ echo unexpected\n```",
        "```console\n$ false\n```",
        "```console\n$ mcomp gateway --no-such-flag\n```",
    ],
)
def test_a_wrong_example_fails(block, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(block)
    result = subprocess.run([sys.executable, pages.__file__, page], capture_output=True, text=True)
    assert result.returncode == 1
    assert "AssertionError" in result.stderr

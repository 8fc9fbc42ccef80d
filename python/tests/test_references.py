"""The manual's references have an entry for every command, flag, exit code, key and C name."""

import re
import runpy
import shutil

import pytest
from support import ROOT, command

references = runpy.run_path(ROOT / "docs/_site/references.py")

needs_doxygen = pytest.mark.skipif(not shutil.which("doxygen"), reason="doxygen is not installed")


def page(name):
    return (ROOT / f"docs/reference/{name}.md").read_text()


def sections(markdown):
    """Maps each heading to the text below it."""
    parts = re.split(r"(?m)^##+ (.*)\n", markdown)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def flags_in_help(text):
    return set(re.findall(r"(?m)^  (?:-\w, | {4})(--[\w-]+)", text)) - {"--help", "--version"}


def flags_in_section(text):
    return set(re.findall(r"(?m)^- `(?:-\w, )?(--[\w-]+)", text))


def subcommands_in_help(text):
    lists = text.partition("\nOptions:")[0]
    return set(re.findall(r"(?m)^  ([a-z][\w-]*)  ", lists)) - {"help"}


@pytest.mark.parametrize("name", ["commands", "configuration", "c"])
def test_a_page_asks_for_its_generated_part(name):
    assert f"\n<!-- generated: {name} -->\n" in page(name)


def test_every_command_and_flag_has_an_entry():
    entries = sections(references["commands"]())
    overview = command("--help")
    global_flags = flags_in_help(overview)
    assert "--config" in global_flags
    assert flags_in_section(entries["Global options"]) == global_flags

    pending = list(subcommands_in_help(overview))
    while pending:
        name = pending.pop()
        text = references["mcomp"](*name.split(), "--help")
        entry = entries.pop(f"mcomp {name}")
        assert flags_in_section(entry) == flags_in_help(text) - global_flags, name
        pending += [f"{name} {subcommand}" for subcommand in subcommands_in_help(text)]
    assert not [heading for heading in entries if heading.startswith("mcomp ")]


@pytest.mark.parametrize("name", ["commands", "configuration"])
def test_the_site_cuts_off_no_code(name):
    for block in references[name]().split("```")[1::2]:
        for line in block.splitlines():
            assert len(line) <= 79


def test_the_readme_uses_only_the_common_commands():
    _about, _usage, first_group, *_ = command("--help").split("\n\n")
    assert first_group.startswith("Common commands:")
    readme, _table = (ROOT / "README.md").read_text().split("## The manual")
    words = re.findall(r"(?:(?:\$ |`|/)mcomp|cargo run.*? --) ([\w-]+)", readme)
    assert "restore" in words
    assert set(words) <= subcommands_in_help(first_group)


def test_only_four_keys_are_required():
    """Another required key would break the configurations that users already have."""
    required = {key for key, default in references["defaults"]().items() if default == "none"}
    assert required == {"cluster.name", "cluster.k", "cluster.n", "server.address"}


def test_every_exit_code_has_an_entry():
    codes = set(re.findall(r"\d+", command("--help").partition("Exit codes:")[2]))
    assert "124" in codes
    assert codes <= set(re.findall(r"\d+", sections(page("errors"))["Codes"]))


def test_every_key_has_an_entry_with_its_default():
    entries = sections(references["configuration"]())
    keys = {heading for heading in entries if not heading.startswith("`[")}
    assert keys == set(references["defaults"]())
    # The sample file sets another value for this key.
    assert "**Default:** `off`" in entries["snapshot.every"]


@needs_doxygen
def test_every_c_name_has_an_entry(tmp_path):
    code = re.sub(r"/\*.*?\*/", "", references["HEADER"].read_text(), flags=re.DOTALL)
    declared = set(re.findall(r"\b(?:mcomp|MCOMP)\w*", code)) - {"MCOMP_H"}
    assert set(re.findall(r"(?m)} (\w+)$", references["c"](tmp_path))) == declared


@needs_doxygen
@pytest.mark.parametrize(
    "declaration",
    [
        "int mcomp_new(void);",
        "#define MCOMP_NEW 1",
        "typedef struct mcomp_new mcomp_new;",
        "/** Some constants. */\nenum { MCOMP_NEW };",
    ],
)
def test_a_c_name_without_a_description_fails_the_build(declaration, tmp_path):
    header = tmp_path / "mcomp.h"
    header.write_text(f"{references['HEADER'].read_text()}\n{declaration}\n")
    with pytest.raises(ValueError, match="(?i)mcomp_new"):
        references["c"](tmp_path, header)

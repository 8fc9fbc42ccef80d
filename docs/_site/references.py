"""Sphinx extension that generates the references for the commands, mcomp.cfg and mcomp.h.

A page asks for one of them with a line such as ``<!-- generated: commands -->``, which we replace
with Markdown before Sphinx parses the page. The `mcomp` command and doxygen must be on the PATH.
"""

import os
import re
import subprocess
import tempfile
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[2]
HEADER = ROOT / "capi/include/mcomp.h"
ALL_KEYS = ROOT / "docs/reference/all-keys.cfg"

# What a help text or a comment means literally, although it has no backticks.
LITERAL = re.compile(
    r"""
    (?<![\w-]) --?[a-z][\w-]* (?:=\S*\w)?   # --flag
    | \$[A-Z_]+ (?:/\S*\w)?                 # $VARIABLE, or a path that starts with it
    | '"\w+"' | "[^" ]*"                    # "value"
    | \[\[\w+\]\] | (?<=in\ )\[\w+\]        # [[server]], or another section of mcomp.cfg
    | [\w()+]+\*\w+                         # i*k
    """,
    re.VERBOSE,
)

MINIMAL_CONFIG = """
cluster = { name = "minimal", k = "4KiB", n = 1 }
server = [{ address = "127.0.0.1:7401" }]
"""

DOXYFILE = """
INPUT = "{header}"
OUTPUT_DIRECTORY = "{folder}"
GENERATE_XML = YES
GENERATE_HTML = NO
GENERATE_LATEX = NO
OPTIMIZE_OUTPUT_FOR_C = YES
QUIET = YES
WARN_AS_ERROR = FAIL_ON_WARNINGS
WARN_IF_UNDOCUMENTED = NO
"""


def mcomp(*arguments):
    """Runs the command without the variables that would override its defaults."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("MCOMP_")}
    return subprocess.check_output(["mcomp", *arguments], env=variables, text=True)


def quote_literals(text):
    """Puts flags, variables and values in backticks, so that their punctuation is left alone."""
    parts = re.split(r"(```.*?```|`.*?`)", text, flags=re.DOTALL)
    parts[::2] = [LITERAL.sub(r"`\g<0>`", prose) for prose in parts[::2]]
    return "".join(parts)


def commands():
    return quote_literals(mcomp("man", "--markdown"))


def defaults():
    """Asks the parser for all keys, and describes the default of each."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "mcomp.cfg")
        path.write_text(MINIMAL_CONFIG)
        table = mcomp("config", "show", "--config", path).replace(f"{folder}/", "")

    described = {}
    for key, value, origin in re.findall(r"(?m)^([\w.]+) +(.*?) +(file|default)$", table):
        key = key.replace("server.0.", "server.")
        if origin == "file":
            described[key] = "none"
        elif key == "server.zone":
            described[key] = "the host"
        elif value in ("-", ""):
            described[key] = "not set"
        else:
            described[key] = f"`{value}`"
    return described


def comment_as_markdown(comment):
    text = quote_literals(re.sub(r"(?m)^# ?", "", comment))
    return re.sub(r"docs/reference/(\w+)\.md", r"[](\1.md)", text)


def configuration():
    """Describes each section and key of mcomp.cfg with the comment above it."""
    remaining = defaults()
    lines = r"(?m)^((?:#(?: .*)?\n)*)(?:(\[+(\w+)\]+)|#?((\w+) = .*))$"
    entries = re.findall(lines, ALL_KEYS.read_text())
    parts = []
    sections = []
    for comment, header, section, assignment, name in entries:
        # [[server]] and its keys are repeated for each server, but explained only once.
        if header:
            is_repeated = (header, section) in sections
            sections.append((header, section))
            if not is_repeated:
                parts += [f"## `{header}`", comment_as_markdown(comment)]
            continue
        if is_repeated:
            continue

        header, section = sections[-1]
        key = f"{section}.{name}"
        if not comment:
            raise ValueError(f"{ALL_KEYS.name} has no comment for {key}")
        facts = f"**Default:** {remaining.pop(key)}"
        if section != "server":
            facts += f"\\\n**Variable:** `MCOMP_{section.upper()}_{name.upper()}`"
        example = f"```toml\n{header}\n{assignment}\n```"
        parts += [f"### {key}", comment_as_markdown(comment), facts, example]

    if remaining:
        raise ValueError(f"{ALL_KEYS.name} lacks the keys {', '.join(remaining)}")
    return "\n\n".join(parts)


def directive(kind, argument, option=""):
    return f"```{{doxygen{kind}}} {argument}\n{option}\n```"


def c_entry(member):
    # We check this ourselves, because Doxygen doesn't warn of an undocumented enum value.
    name = member.findtext("name")
    if member.find("detaileddescription/para") is None:
        raise ValueError(f"{name} in mcomp.h needs a comment that begins with /**")
    return directive(member.get("kind", "enumvalue"), name)


def c(folder, header=HEADER):
    """Runs Doxygen, and lists the header's declarations in order, under its section titles."""
    settings = DOXYFILE.format(header=header, folder=folder)
    subprocess.run(["doxygen", "-"], input=settings, text=True, check=True)

    by_line = {}
    for number, line in enumerate(header.read_text().splitlines(), start=1):
        if title := re.fullmatch(r"/\* --- (.*) --- \*/", line):
            by_line[number] = f"## {title[1]}"

    for member in ElementTree.parse(folder / "xml/mcomp_8h.xml").iter("memberdef"):
        line = int(member.find("location").get("line"))
        # The enums have no names, so we list only their values.
        entries = member.findall("enumvalue") or [member]
        by_line[line] = "\n\n".join(c_entry(entry) for entry in entries)

    conventions = directive("file", "mcomp.h", ":sections: detaileddescription")
    declarations = [by_line[line] for line in sorted(by_line)]
    return "\n\n".join(["## Conventions", conventions, *declarations])


def insert_reference(app, _name, source):
    marker = re.search(r"(?m)^<!-- generated: (\w+) -->$", source[0])
    if marker is None:
        return
    generators = {
        "commands": commands,
        "configuration": configuration,
        "c": lambda: c(Path(app.doctreedir)),
    }
    source[0] = source[0].replace(marker[0], generators[marker[1]]())


def configure_breathe(app, config):
    config.breathe_projects = {"mcomp": str(Path(app.doctreedir, "xml"))}
    config.breathe_default_project = "mcomp"
    config.breathe_domain_by_extension = {"h": "c"}
    config.breathe_show_define_initializer = True
    config.breathe_show_enumvalue_initializer = True


def setup(app):
    app.connect("config-inited", configure_breathe)
    app.connect("source-read", insert_reference)

"""Sphinx configuration of the manual. scripts/docs builds it.

The source folder is the root of the repository, and README.md is the front page. A relative link
therefore works the same way on the site and in the repository, and the pages are plain Markdown.
"""

import importlib
import re
import shutil
import sys
from pathlib import Path

import mcomp
from docutils import nodes
from sphinx import addnodes
from sphinx.util import logging

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))

project = "mcomp"
release = mcomp.__version__
extensions = [
    "breathe",
    "myst_parser",
    "numpydoc",
    "references",
    "sphinx.ext.autodoc",
    "sphinx.ext.autosummary",
    "sphinx_copybutton",
]

root_doc = "README"
include_patterns = ["*.md", "docs/**", "bench/measurements.md"]
exclude_patterns = [".git", "target", "docs/_site"]
# The path is absolute, because autosummary would resolve it against the source folder.
templates_path = [str(HERE / "templates")]
# These pages would collide with those of `batch` and `snapshot` on a case-insensitive file system.
autosummary_filename_map = {
    "mcomp.Batch": "mcomp.Batch-class",
    "mcomp.Snapshot": "mcomp.Snapshot-class",
}

myst_heading_anchors = 4
default_role = "py:obj"
numpydoc_show_class_members = False
# The docstrings state the types, and in plainer words than the annotations.
autodoc_typehints = "none"
autodoc_member_order = "bysource"
# The page's table of contents lists `add_at` rather than `Array.add_at`, to fit its column.
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"mcomp {release}"
pygments_dark_style = "github-dark"
html_static_path = ["static"]
html_css_files = ["site.css"]
html_show_copyright = False
html_copy_source = False

# The copy button leaves out prompts and output, so that the reader can paste what it copies.
copybutton_prompt_text = r">>> |\.\.\. |\.\.\.$|\$ "
copybutton_prompt_is_regexp = True
copybutton_line_continuation_character = "\\"
copybutton_here_doc_delimiter = "END"

PUBLIC_MODULES = ["", ".cache", ".errors", ".ragged", ".raw", ".shared_memory", ".xarray", ".zarr"]


def add_navigation(_app, name, source):
    if name == root_doc:
        source[0] += "\n" + (HERE / "navigation.md").read_text()


def link_rustdoc(_app, _name, source):
    """Leads links to the client's `lib.rs` to its rustdoc, which scripts/docs adds to the site."""
    source[0] = re.sub(
        r"\[([^]]+)\]\(((?:\.\./)*)client/src/lib\.rs\)",
        r'<a href="\2rust/mcomp_client/index.html">\1</a>',
        source[0],
    )


def link_python_names(app, document):
    """Turns a name in backticks, such as `mcomp.create`, into a link if it has a reference page."""
    if not str(app.env.doc2path(app.env.docname)).endswith(".md"):
        return
    for literal in list(document.findall(nodes.literal)):
        if isinstance(literal.parent, nodes.reference | nodes.title | addnodes.pending_xref):
            continue
        name = literal.astext().removesuffix("()")
        if name.startswith(("Array.", "Batch.", "Cluster.", "Shard.", "Snapshot.")):
            name = f"mcomp.{name}"
        elif name in mcomp.errors.__all__:
            name = f"mcomp.errors.{name}"
        if name.startswith("mcomp."):
            link = addnodes.pending_xref("", refdomain="py", reftype="obj", reftarget=name)
            literal.replace_self(link)
            link.append(literal)


def check_python_reference(app, env):
    """Warns of public names without an entry, because autodoc omits some of them silently."""
    documented = env.domains["py"].objects
    for suffix in PUBLIC_MODULES:
        module = importlib.import_module(f"mcomp{suffix}")
        for name in module.__all__:
            if f"{module.__name__}.{name}" not in documented:
                logging.getLogger(__name__).warning(f"{module.__name__}.{name} has no entry")


def add_index_page(app, error):
    if error is None:
        shutil.copy(app.outdir / "README.html", app.outdir / "index.html")


def setup(app):
    app.connect("source-read", add_navigation)
    app.connect("source-read", link_rustdoc)
    app.connect("doctree-read", link_python_names)
    app.connect("env-check-consistency", check_python_reference)
    app.connect("build-finished", add_index_page)

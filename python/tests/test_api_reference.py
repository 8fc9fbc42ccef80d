"""The manual's reference pages for Python and for errors agree with the code."""

import collections
import importlib
import re

import mcomp
import pytest
from mcomp._errors import _CLASSES
from support import ROOT

ERRORS_PAGE = (ROOT / "docs/reference/errors.md").read_text()

# Maps each error kind in the tables of errors.md to its Python class names and its exit codes.
KINDS = {}
for kind, python, codes in re.findall(r"^\| `(\w+)` \|(.*?)\| ([\d, ]+) \|", ERRORS_PAGE, re.M):
    KINDS[kind] = re.findall(r"(\w+)`", python), {int(code) for code in codes.split(",")}


def test_the_python_page_lists_every_public_name():
    public = set(mcomp.__all__)
    for name in ("cache", "errors", "ragged", "raw", "shared_memory", "xarray", "zarr"):
        public.add(name)
        for member in importlib.import_module(f"mcomp.{name}").__all__:
            public.add(f"{name}.{member}")
    for member in vars(mcomp.Array):
        if not member.startswith("_"):
            public.add(f"Array.{member}")
    page = (ROOT / "docs/reference/python.md").read_text()
    listed = set(re.findall(r"^   ([\w.]+)$", page, re.M))
    assert public - listed == set()


@pytest.mark.parametrize("kind", sorted({*KINDS, *_CLASSES} - {"bug", "cancelled"}))
def test_the_errors_page_shows_the_class_of_each_kind(kind):
    error_class = type(mcomp._errors.make(kind, "text", is_unknown=kind == "unknown"))
    [name, *bases], _ = KINDS[kind]
    assert name == error_class.__name__
    assert set(bases) <= {base.__name__ for base in error_class.__mro__}


def test_the_errors_page_mentions_every_exception_and_warning():
    for name in mcomp.errors.__all__:
        assert f"| `{name}`" in ERRORS_PAGE


def match_arms(function):
    """Yield each variant that a method of the Rust client's `Error` matches, with its result."""
    source = (ROOT / "client/src/error.rs").read_text()
    body = source.partition(f"pub fn {function}(")[2].partition("\n    }\n")[0]
    variants = []
    for variant, result in re.findall(r'(\w*(?:Error|Status)::\w+)|=> "?(\w+)', body):
        if variant:
            variants.append(variant)
            continue
        # The arms of a nested `match` follow, and name their own variants. A wrapped `error`
        # has several kinds and codes.
        if result not in ("match", "status", "error"):
            for each in variants:
                yield each, result
        variants = []


def test_the_errors_page_shows_the_exit_codes_of_the_client():
    kinds = dict(match_arms("kind"))
    statuses = (ROOT / "crates/wire/src/status.rs").read_text()
    for status, kind in re.findall(r'(\w+) = \d+ "(\w+)",', statuses):
        kinds[f"Status::{status}"] = kind
    # The client reports these statuses as `Error::Protocol`.
    kinds["Status::Malformed"] = kinds["Status::UnknownKind"] = "protocol"
    kinds["Status::ExceedsCluster"] = "full"

    codes = collections.defaultdict(set)
    for variant, code in match_arms("exit_code"):
        kind = "map" if variant.startswith("MapError") else kinds[variant]
        codes[kind].add(int(code))
    # This kind is a cause of `Error::Unavailable`, and has no variant of its own.
    codes["cluster_lost"] = codes["unavailable"]
    assert set(_CLASSES) <= set(codes)
    for kind, expected in codes.items():
        _, listed = KINDS[kind]
        assert expected <= listed, kind


def test_the_errors_page_shows_the_constants_of_the_c_header():
    header = (ROOT / "capi/include/mcomp.h").read_text()
    enum = header[header.index("MCOMP_OK = 0") :].partition("};")[0]
    listed = re.findall(r"^\| (\d+) \| `(MCOMP_\w+)` \|", ERRORS_PAGE, re.M)
    assert [(name, code) for code, name in listed] == re.findall(r"(MCOMP_\w+) = (\d+)", enum)

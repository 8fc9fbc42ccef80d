"""mcomp.h and mcomp.f90 declare the functions and constants that the library has.

A linker compares only names, so a wrong type in a declaration would go unnoticed until it corrupts
a caller's memory. We translate the signatures in all three languages to C, and compare them. The
parsers know only the forms that these files use, and raise an exception for an unknown type.
"""

import os
import re
from pathlib import Path

import ml_dtypes  # noqa: F401 (registers bfloat16 with NumPy)
import numpy as np
from support import ROOT, command, run

HEADER = re.sub(r"/\*.*?\*/", "", (ROOT / "capi/include/mcomp.h").read_text(), flags=re.DOTALL)
MODULE = re.sub(r"!.*|&\n\s*", "", (ROOT / "capi/include/mcomp.f90").read_text())
LIBRARY = "".join(path.read_text() for path in (ROOT / "capi/src").glob("*.rs"))

RUST_TYPES = {
    "": "void",
    "c_int": "int",
    "c_char": "char",
    "u8": "uint8_t",
    "u32": "uint32_t",
    "u64": "uint64_t",
    "usize": "size_t",
    "Text": "char*",
    "Client": "mcomp",
    "Mapping": "mcomp_mapping",
    "PinnedPages": "mcomp_pinned",
}
RUST_POINTER = re.compile(
    r"(?:Option<(?:NonNull|Box)<(.*)>>|Option<&(?:mut )?(.*)>|Out<'_, (.*)>|\*(?:const|mut) (.*))"
)

FORTRAN_TYPES = {
    "integer(c_int)": "int",
    "integer(c_signed_char)": "char",
    "integer(c_int8_t)": "uint8_t",
    "integer(c_int32_t)": "uint32_t",
    "integer(c_int64_t)": "uint64_t",
    "integer(c_size_t)": "size_t",
    "character(kind=c_char)": "char",
    "type(c_ptr)": "void*",
    "type(*)": "void",
    "": "void",
}

NOT_IN_FORTRAN = {
    "mcomp_abi_version", "mcomp_error_kind", "mcomp_reconnect", "mcomp_cancel", "mcomp_alloc",
    "mcomp_alloc_on", "mcomp_find", "mcomp_map_read_only", "mcomp_map_at", "mcomp_renew_after_fork",
    "mcomp_prefetch", "mcomp_pin", "mcomp_unpin",
}  # fmt: skip


def c_functions():
    """Maps each function to its result type, followed by the type and name of each parameter."""
    functions = {}
    for result, name, parameters in re.findall(r"(?m)^([\w *]+?)(mcomp_\w+)\(([^)]*)\);", HEADER):
        typed = [(result, ""), *re.findall(r"([\w *]+[ *])(\w+)", parameters)]
        functions[name] = [(re.sub(r"const| ", "", type), own) for type, own in typed]
    return functions


def c_constants():
    constants = dict(re.findall(r"#define (MCOMP_\w+) +(\w+)", HEADER))
    constants = {name: int(text.replace("UINT64_MAX", "-1")) for name, text in constants.items()}
    for body in re.findall(r"enum \{(.*?)\}", HEADER, re.DOTALL):
        value = -1
        for name, explicit in re.findall(r"(\w+)(?: = (\d+))?", body):
            value = int(explicit) if explicit else value + 1
            constants[name] = value
    return constants


def rust_type(text):
    if pointer := RUST_POINTER.fullmatch(text):
        target = pointer[pointer.lastindex]
        return ("void" if target == "u8" else rust_type(target)) + "*"
    return RUST_TYPES[text]


def rust_functions():
    functions = {}
    for name, parameters, result in re.findall(
        r'extern "C" fn (\w+)\(([^)]*)\)(?: -> (.*))? \{', LIBRARY
    ):
        typed = re.findall(r"(\w+): (.+?)(?=,\s*\w+:|,?\s*$)", parameters)
        functions[name] = [(rust_type(type), own) for own, type in [("", result), *typed]]
    return functions


def fortran_functions():
    """Maps each bound function to the types of its result and its parameters."""
    functions = {}
    for result, name, parameters, label, body in re.findall(
        r'(\S*) (?:function|subroutine) (\w+)\(([^)]*)\) bind\(c(?:, name="(\w+)")?\)(.*?)\bend ',
        MODULE,
        re.DOTALL,
    ):
        types = {}
        for type, attributes, names in re.findall(r"(\w+\([^)]*\))(.*) :: (.*)", body):
            for own in re.findall(r"\w+", names):
                types[own] = FORTRAN_TYPES[type] + ("" if "value" in attributes else "*")
        in_order = [types[own] for own in re.findall(r"\w+", parameters)]
        functions[label or name] = [FORTRAN_TYPES[result], *in_order]
    return functions


def test_the_header_declares_the_functions_of_the_library():
    assert c_functions() == rust_functions()
    built = Path(os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))
    exported = run("nm", "--dynamic", "--defined-only", built / "libmcomp.so")
    assert set(re.findall(r"\bmcomp_\w+", exported)) == set(c_functions())


def test_all_structs_are_opaque():
    """A struct with fields would need a comparison of its layout here."""
    assert not re.search(r"(struct|union)[^;]*\{", HEADER)


def test_the_header_has_the_constants_of_the_library():
    wire = (ROOT / "crates/wire/src/kind.rs").read_text()
    expected = {"OK": 0, "FOREVER": -1, "CANCELLED": 130}
    layout = (ROOT / "client/src/array/layout.rs").read_text()
    expected["MAX_DIMS"] = re.search(r"const MAX_DIMS: usize = (\d+)", layout)[1]
    expected.update(re.findall(r"const (\w+): c_int = (\d+)", LIBRARY))
    expected["ABI_VERSION"] = re.search(r"so\.(\d+)", (ROOT / "capi/build.rs").read_text())[1]
    for enum, name_of in ("AccumulateOp", str), ("ElementType", lambda code: np.dtype(code).name):
        body = re.search(rf"    {enum} \{{(.*?)\}}", wire, re.DOTALL)[1]
        for number, text in re.findall(r'= (\d+) "(\w+)"', body):
            expected[name_of(text).upper()] = number

    # The error codes are the command's exit codes, some of which its help describes in more words.
    names = {
        "done": "OK",
        "negative answer": "NO",
        "outcome unknown": "UNKNOWN",
        "a bug in mcomp": "BUG",
        "memory full": "FULL",
        "local I/O": "LOCAL_IO",
    }
    listed = re.search(r"Exit codes: (.*?)\.", " ".join(command("--help").split()))[1]
    for number, text in re.findall(r"(\d+) ([^,]+)", listed):
        expected[names.get(text, text.upper().replace(" ", "_"))] = number
    assert c_constants() == {f"MCOMP_{name}": int(number) for name, number in expected.items()}


def test_the_fortran_module_binds_the_functions_of_the_header():
    bound = fortran_functions()
    del bound["strlen"]
    declared = c_functions()
    assert set(bound) == set(declared) - NOT_IN_FORTRAN
    for name, types in bound.items():
        for fortran, (c, parameter) in zip(types, declared[name], strict=True):
            # type(c_ptr) stands for a pointer to any type, but not for a pointer to a pointer.
            assert fortran in (c, re.sub(r"\w+\*", "void*", c)), (name, parameter)


def test_the_fortran_module_has_the_constants_of_the_header():
    lines = "\n".join(re.findall(r"parameter :: (.*)", MODULE))
    found = {name.upper(): int(value) for name, value in re.findall(r"(\w+) = (-?\d+)", lines)}
    expected = c_constants()
    del expected["MCOMP_ABI_VERSION"]
    assert found == expected

"""Finds out why an object is being pickled.

A reference to cluster memory is right for another process, but wrong for a file. An object can't
ask who is pickling it, so we look for known functions among its callers. Libraries send with
`pickle.dumps` or with a `Pickler` of their own, so we take those for sends, even if the program
goes on to write the bytes to a file.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections import ChainMap
from types import CodeType, FrameType
from typing import Any, Literal, NamedTuple

Purpose = Literal["send", "save", "dump", "cache"]
"""A pickle is for another process, a file, either of the two, or `joblib.Memory`."""

_CALLERS: dict[tuple[str, str], Purpose] = {
    ("joblib.numpy_pickle", "dump"): "save",
    ("numpy._core._methods", "_dump"): "save",
    ("numpy.core._methods", "_dump"): "save",
    ("numpy.lib._format_impl", "write_array"): "save",
    ("numpy.lib.format", "write_array"): "save",
    ("pandas.io.pickle", "to_pickle"): "save",
    ("torch.serialization", "save"): "save",
    ("cloudpickle.cloudpickle", "dump"): "dump",
    ("dill._dill", "dump"): "dump",
    ("shelve", "Shelf.__setitem__"): "dump",
    # These two send by calling one of the functions above with a buffer.
    ("dill._dill", "dumps"): "send",
    ("torch.distributed.optim.zero_redundancy_optimizer", "_broadcast_object"): "send",
}
"""The Python functions that reveal the purpose, by module and qualified name."""

_CALLER_NAMES = {name for _, name in _CALLERS}

_HOOKS = {"__getstate__", "__reduce__", "__reduce_ex__", "_reduce_ex"}
"""The functions that a pickler calls. The last one is `copyreg`'s, for protocols 0 and 1."""


class _Name(NamedTuple):
    """A dotted name in a function's source."""

    variable: str
    attributes: tuple[str, ...]
    is_global: bool


def purpose() -> Purpose:
    """Return the purpose of the pickle that the calling thread is writing."""
    found: Purpose = "send"
    is_below_hook = False
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        if code.co_qualname in _CALLER_NAMES:
            module = frame.f_globals.get("__name__", "")
            found = _CALLERS.get((module, code.co_qualname), found)
        if found != "send" and code.co_name == "dump_item":
            # Each of joblib's store backends can have its own version of this method.
            return "cache"
        if found == "send" and is_below_hook and _calls_pickle_dump(frame):
            found = "dump"
        is_below_hook = code.co_name in _HOOKS
        frame = frame.f_back
    return found


def _calls_pickle_dump(frame: FrameType) -> bool:
    """Return whether `frame` is waiting for `pickle.dump`, which is in C and so has no frame."""
    dump = getattr(sys.modules.get("_pickle"), "dump", NotImplemented)
    for name in _callee_names(frame.f_code, frame.f_lasti):
        scope = frame.f_globals if name.is_global else ChainMap(frame.f_locals, frame.f_globals)
        callee: Any = scope.get(name.variable)
        for attribute in name.attributes:
            callee = inspect.getattr_static(callee, attribute, None)
        if callee is dump:
            return True
        # `asyncio.to_thread` passes the function as the first argument of a partial.
        is_partial = type(callee) is functools.partial
        if is_partial and any(part is dump for part in (callee.func, *callee.args[:1])):
            return True
    return False


@functools.lru_cache(256)
def _callee_names(code: CodeType, offset: int) -> list[_Name]:
    """Return the dotted names that start where the call at `offset` starts in the source.

    For `a.b(c)`, those are `a` and `a.b`. If Python runs without column numbers, we return all
    names in the call's first line.
    """
    instructions = [each for each in dis.get_instructions(code) if each.offset <= offset]
    call = instructions[-1]
    names: list[_Name] = []
    name = None
    for instruction in instructions:
        previous = name
        name = _name_after(instruction, previous)
        if name is None:
            continue
        # An attribute in a later line has a position of its own.
        extends_callee = name.attributes and names and previous is names[-1]
        if extends_callee or _start(instruction) == _start(call):
            names.append(name)
    # Before Python 3.13, reading a function's `f_locals` keeps all their values alive until it
    # returns, so we spare calls that have no argument for a file, such as `pickler.dump(value)`.
    is_function = code.co_flags & inspect.CO_OPTIMIZED
    if not is_function or call.opname == "CALL_FUNCTION_EX" or (call.arg or 0) > 1:
        return names
    return [name for name in names if name.is_global or name.variable == "dump"]


def _name_after(instruction: dis.Instruction, previous: _Name | None) -> _Name | None:
    """Return the dotted name whose value is on top of the stack after an instruction, if any."""
    opname, argument = instruction.opname, instruction.argval
    if opname == "EXTENDED_ARG":
        return previous
    if opname in ("LOAD_ATTR", "LOAD_METHOD") and previous is not None:
        return previous._replace(attributes=(*previous.attributes, argument))
    if opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF") or "LOAD_FAST" in opname:
        # From Python 3.13 on, one instruction can load or store two variables.
        variable = argument[-1] if isinstance(argument, tuple) else argument
        return _Name(variable, (), opname == "LOAD_GLOBAL")
    return None


def _start(instruction: dis.Instruction) -> tuple[int | None, int | None] | None:
    positions = instruction.positions
    return None if positions is None else (positions.lineno, positions.col_offset)

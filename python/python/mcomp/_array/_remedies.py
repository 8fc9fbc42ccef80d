"""Objects that answer a natural mistake with the right call, instead of Python's own error."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NoReturn, ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Attributes(dict[str, Any]):
    """The read-only value of `Array.attrs`. Its copies are ordinary dicts."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError(
            "a shared array's attrs are fixed at its creation: pass attrs= to create() or put()"
        )

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


class _MappingBlock(AbstractContextManager[_T]):
    def __init__(self, manager: AbstractContextManager[_T], method: str) -> None:
        self._manager = manager
        self._remedy = (
            f"{method}() is for a `with` block: write `with a.{method}() as memory:`, or call "
            "a.mapped() to get an ndarray. Either way, NumPy's temporaries must fit in memory"
        )

    def __enter__(self) -> _T:
        return self._manager.__enter__()

    def __exit__(self, *raised: Any) -> bool | None:
        return self._manager.__exit__(*raised)

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError(self._remedy)

    __getitem__ = __setitem__ = __len__ = __array__ = _refuse

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(name if name.startswith("_") else self._remedy)


def mapping_block(method: Callable[_P, Iterator[_T]]) -> Callable[_P, AbstractContextManager[_T]]:
    """Like `contextlib.contextmanager`, for a result that is easily mistaken for the ndarray."""
    manage = contextmanager(method)

    @functools.wraps(method)
    def call(*arguments: _P.args, **keywords: _P.kwargs) -> AbstractContextManager[_T]:
        return _MappingBlock(manage(*arguments, **keywords), method.__name__)

    return call

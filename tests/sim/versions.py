"""Two versions of the product in one process, each with modules, types and tables of its own.

`THIS` is the source as it is. `NEXT` is the same source loaded once more, under names that begin
with `next.`, with what `news` changes of it: its processes really know more. Both raise the same
errors, which the simulator catches. Compiled code is shared, so the copy takes a quarter of a
second, once for all seeds of a command.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from tests.sim import news

SHARED = frozenset({"cfs.core.errors"})
COPIED = frozenset({"tests.sim.bugs", "tests.sim.homes"})
"""Modules of the simulator that change the product: each version has its own, too."""
Change = Callable[[Any, Any], None]


class Version:
    """The modules of the source as it is."""

    name = "this"

    def module(self, name: str) -> Any:
        """Give a module by the name it has in the source."""
        return importlib.import_module(name)


class Copy(Version):
    """Modules loaded once more, on demand; `changes`, by module, are made as soon as one is run."""

    def __init__(self, name: str, changes: Mapping[str, Change]) -> None:
        self.name = name
        self._changes = changes

    def module(self, name: str) -> Any:
        if name in SHARED or not (name.partition(".")[0] == "cfs" or name in COPIED):
            return importlib.import_module(name)
        own = f"{self.name}.{name}"
        return sys.modules.get(own) or self._load(name, own)

    def _load(self, name: str, own: str) -> ModuleType:
        above, _, last = name.rpartition(".")
        parent = self.module(above) if above else None
        spec = importlib.util.find_spec(name)
        assert spec is not None, name
        made = ModuleType(own)
        made.__file__ = spec.origin
        if spec.submodule_search_locations is not None:
            made.__path__ = list(spec.submodule_search_locations)
        made.__dict__["__builtins__"] = {**vars(builtins), "__import__": self._import}
        sys.modules[own] = made
        if name not in COPIED and parent is not None:
            setattr(parent, last, made)
        exec(spec.loader.get_code(name), made.__dict__)  # type: ignore[union-attr]
        if name in self._changes:
            self._changes[name](made, self)
        return made

    def _import(
        self, name: str, variables: Any = None, local: Any = None, names: Any = (), level: int = 0
    ) -> Any:
        """Do what `import` does in a module of this copy."""
        if name.partition(".")[0] != "cfs":
            return builtins.__import__(name, variables, local, names, level)
        found = self.module(name)
        for each in names or ():
            if not hasattr(found, each):
                setattr(found, each, self.module(f"{name}.{each}"))
        return found if names else self.module("cfs")


THIS = Version()
NEXT = Copy("next", news.CHANGES)
ALL = (THIS, NEXT)


def load() -> None:
    """Have the copy ready: before runs are forked, so that it is made once."""
    for role in ("meta_node", "storage_node", "client_node"):
        NEXT.module(f"cfs.fs.node.{role}")


def everywhere(module: str, **values: Any) -> None:
    """Set names of a module in every version."""
    for version in ALL:
        vars(version.module(module)).update(values)

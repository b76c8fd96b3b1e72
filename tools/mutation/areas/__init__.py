"""Reads the files of this directory, each of which describes one area of the product."""

from __future__ import annotations

import ast
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

import msgspec

from tools.mutation import probes
from tools.mutation.operators import PROBES, Mutator
from tools.shell import BuildError

DIRECTORY = Path(__file__).parent


class Harmless(msgspec.Struct, forbid_unknown_fields=True):
    """Mutants that no test needs to kill, and the reason."""

    why: str
    mutants: list[str]


class Area(msgspec.Struct, forbid_unknown_fields=True):
    """The functions to mutate, and the tests that must notice."""

    code: dict[str, str]
    """By file, the names of its functions. `*` stands for all, and `-name` leaves one out."""
    tests: list[str]
    """The arguments for pytest."""
    harmless: list[Harmless] = []


def read(path: Path) -> Area:
    """Read an area's file. Raises BuildError."""
    try:
        return msgspec.toml.decode(path.read_bytes(), type=Area)
    except msgspec.DecodeError as error:
        raise BuildError(f"{path}: {error}") from None


class Mutants:
    """The mutants of an area. After `install`, its modules are imported with all of them.

    Raises BuildError if the area names a function that does not exist.
    """

    def __init__(self, top: Path, area: Area) -> None:
        self.names: list[str] = []
        self._code: dict[str, CodeType] = {}
        for file, functions in area.code.items():
            module = file.removesuffix(".py").replace("/", ".")
            self._code[module] = self._compile(top / file, functions.split())

    def install(self) -> None:
        """Take over the import of the area's modules."""
        assert not self._code.keys() & sys.modules.keys(), "imported too early"
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._code or (spec := PathFinder.find_spec(name, path)) is None:
            return None
        spec.loader = _Loader(name, self._code[name])
        return spec

    def _compile(self, path: Path, functions: list[str]) -> CodeType:
        unknown = {name.lstrip("-") for name in functions} - {"*"}

        def selects(qualified: str) -> bool:
            name = qualified.rpartition(".")[2]
            unknown.discard(name)
            return name in functions or ("*" in functions and f"-{name}" not in functions)

        tree = ast.parse(path.read_bytes())
        Mutator(f"{path.parent.name}/{path.stem}", selects, self.names).visit(tree)
        if unknown:
            raise BuildError(f"{path} has no function {min(unknown)}; update {DIRECTORY}")
        return compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)


class _Loader(SourceFileLoader):
    def __init__(self, name: str, code: CodeType) -> None:
        super().__init__(name, code.co_filename)
        self._code = code

    def exec_module(self, module: ModuleType) -> None:
        vars(module)[PROBES] = probes
        exec(self._code, vars(module))  # noqa: S102 - the product's own source

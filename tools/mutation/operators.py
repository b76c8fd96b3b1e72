"""Rewrites a module so that it contains all its mutants, each behind a call of `probes`.

    mutant             models
    drop STATEMENT     a forgotten call, wait, assignment to a field, or error
    CONDITION -> True  a missing check or operand of `and`; with False, of `or`, or a dead branch
    boundary of A < B  an error by one
    swap min(A, B)     the wrong one of `min` and `max`

A mutant's name consists of its module, its function and this text, so it outlasts other changes.
Constructors, assertions, logging and metrics are not mutated.
"""

from __future__ import annotations

import ast
import itertools
import re
from collections.abc import Callable

PROBES = "__probes__"
"""The global name under which a rewritten module expects `probes`."""
REPORTING = re.compile(
    r"LOG\.|self\.(_worker\.|latency\.|writes\.|kept_count|_last_write_s|_submitted_at)"
)
TEXT_MAX = 64


class Mutator(ast.NodeTransformer):
    """Rewrites the functions that `selects` accepts, and appends their mutants to `names`.

    A mutant's number is its position in `names`.
    """

    def __init__(self, module: str, selects: Callable[[str], bool], names: list[str]) -> None:
        self._module, self._selects, self._names = module, selects, names
        self._class = self._function = ""

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, ast.ClassDef) and not self._function:
            self._class = f"{node.name}."
            self.generic_visit(node)
            self._class = ""
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not self._function:
            if node.name != "__init__" and self._selects(self._class + node.name):
                self._function = self._class + node.name
                self.generic_visit(node)
                self._function = ""
        elif isinstance(node, ast.Module):
            self.generic_visit(node)
        elif self._function and isinstance(node, ast.stmt):
            return self._statement(node)
        elif self._function and isinstance(node, ast.expr):
            return self._expression(node, (False, True) if _is_condition(node) else ())
        elif self._function:
            self._descend(node)
        return node

    def _statement(self, node: ast.stmt) -> ast.stmt:
        if _only_reports(node):
            return node
        if not _has_effect(node):
            self._descend(node)
            return node
        runs = self._probe("runs", f"drop {_text(node)}")
        self._descend(node)
        return ast.copy_location(ast.If(runs, [node], []), node)

    def _descend(self, node: ast.AST) -> None:
        """Rewrite the children of a node, and treat those that it branches on as conditions."""
        if isinstance(node, ast.If | ast.IfExp | ast.While):
            constants = (False,) if isinstance(node, ast.While) else (False, True)
            test, node.test = self._expression(node.test, constants), ast.Constant(None)
            self.generic_visit(node)
            node.test = test
        elif isinstance(node, ast.comprehension):
            node.iter = self._expression(node.iter, ())
            node.ifs = [self._expression(test, (False, True)) for test in node.ifs]
        else:
            self.generic_visit(node)

    def _expression(self, node: ast.expr, constants: tuple[bool, ...]) -> ast.expr:
        """Rewrite an expression, with a mutant that replaces it by each of `constants`."""
        if isinstance(node, ast.Constant | ast.JoinedStr):
            return node
        node = _unchained(node)
        text, result = _text(node), node
        if isinstance(node, ast.BoolOp):
            neutral = isinstance(node.op, ast.And)
            node.values = [self._expression(value, (neutral,)) for value in node.values]
            constants = tuple(c for c in constants if c != neutral)
        elif isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
            node.operand = self._expression(node.operand, ())
        else:
            self._descend(node)
        match node:
            case ast.Compare(left, [ast.Lt() | ast.LtE() | ast.Gt() | ast.GtE() as op], [right]):
                order = ast.Constant(type(op).__name__)
                result = self._probe("ordered", f"boundary of {text}", order, left, right)
            case ast.Call(ast.Name("min" | "max") as function, [_, _, *_] as values, []):
                result = self._probe("extreme", f"swap {text}", function, *values)
        for constant in constants:
            result = self._probe("forced", f"{text} -> {constant}", result)
            result.keywords = [ast.keyword("to", ast.Constant(constant))]
        return ast.copy_location(result, node)

    def _probe(self, function: str, mutation: str, *arguments: ast.expr) -> ast.Call:
        name = f"{self._module} {self._function}: {mutation}"
        candidates = (f"{name} #{n}" if n > 1 else name for n in itertools.count(1))
        self._names.append(next(unique for unique in candidates if unique not in self._names))
        probe = ast.Attribute(ast.Name(PROBES, ast.Load()), function, ast.Load())
        return ast.Call(probe, [ast.Constant(len(self._names) - 1), *arguments], [])


def _is_condition(node: ast.expr) -> bool:
    is_negation = isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not)
    return is_negation or isinstance(node, ast.Compare)


def _has_effect(node: ast.stmt) -> bool:
    """Return whether a statement changes more than a local variable, or passes an error on."""
    match node:
        case ast.Expr(ast.Call() | ast.Await()) | ast.AugAssign() | ast.Delete() | ast.Raise(None):
            return True
        case ast.Assign(targets):
            parts = (part for target in targets for part in ast.walk(target))
            return any(isinstance(part, ast.Attribute | ast.Subscript) for part in parts)
    return False


def _only_reports(node: ast.stmt) -> bool:
    if isinstance(node, ast.If):
        return all(map(_only_reports, [*node.body, *node.orelse]))
    return isinstance(node, ast.Assert) or bool(REPORTING.match(ast.unparse(node)))


def _unchained(node: ast.expr) -> ast.expr:
    """Turn `a < b < c` into `a < b and b < c`, unless `b` makes a call."""
    if not isinstance(node, ast.Compare) or len(node.ops) == 1:
        return node
    if any(isinstance(part, ast.Call) for b in node.comparators[:-1] for part in ast.walk(b)):
        return node
    pairs = zip(itertools.pairwise([node.left, *node.comparators]), node.ops, strict=True)
    parts: list[ast.expr] = [ast.Compare(left, [op], [right]) for (left, right), op in pairs]
    located = [ast.copy_location(part, node) for part in parts]
    return ast.copy_location(ast.BoolOp(ast.And(), located), node)


def _text(node: ast.AST) -> str:
    text = ast.unparse(node).replace("self.", "")
    return text if len(text) <= TEXT_MAX else f"{text[: TEXT_MAX - 3]}..."

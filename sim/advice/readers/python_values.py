"""Static evaluation of the values in a Python program, without importing or running it.

A variable's value is known only if it is assigned once, or always in the same block. An object's field is
known only if no code could mutate it. `if` statements and loops are not followed. Unknown values are represented by
`Open`.
"""

import argparse
import ast
import operator
import re
from collections import defaultdict
from collections.abc import Sequence
from functools import cache, partial
from typing import Any, Final, NoReturn

Fields = dict[str, Any]
REST: Final = "**"
"""The key in a `Fields` dict for an expression that may supply additional, unknown fields."""
_NON_MUTATING_CALLS: Final = (
    r"(trl|transformers|peft|unsloth|datasets|wandb|json|pprint)\..*|print|len|str|hasattr|getattr|"
    r".*\.(info|debug|warning|print|get|items|to_dict|asdict|add_argument(_group)?|parse_args)"
)
"""A regex for functions and methods that mutate neither their arguments nor their receiver."""
_OPERATORS: Final = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul}
_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_REPEATING: Final = (*_FUNCTIONS, ast.For, ast.While, ast.ListComp, ast.DictComp, ast.GeneratorExp)
_READ_ONLY_NODES: Final = (ast.Expr, ast.Compare, ast.FormattedValue, ast.If, ast.For, ast.comprehension)
_BINDING: Final = (ast.Assign, ast.AnnAssign, ast.FunctionDef, ast.ImportFrom)
_CONFIGS: Final = r"dict|trl\.ModelConfig|.*((PO|RLOO)\w*|Lora)Config"
_TYPES: Final = {"int": int, "float": float, "str": str}


class Open(ast.expr):
    """An AST placeholder for a value that cannot be determined statically, located where analysis stopped."""


def left_open(node: ast.AST) -> Open:
    """Return an unknown-value placeholder with the source location of `node`."""
    return ast.copy_location(Open(), node)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


class Values:
    """A static evaluator for one Python program and its command-line arguments.

    Methods raise `RecursionError` for circularly defined values.
    """

    def __init__(self, tree: ast.Module, command: Sequence[str]) -> None:
        self._command, self.nodes = command, list[Any](ast.walk(tree))
        self._calls = [each for each in self.nodes if isinstance(each, ast.Call)]
        self.attributes = [each for each in self.nodes if isinstance(each, ast.Attribute)]
        self._parents: dict[Any, Any] = {each: up for up in self.nodes for each in ast.iter_child_nodes(up)}
        self._bound, self._reads = defaultdict[Any, list[Any]](list), defaultdict[Any, list[Any]](list)
        self.value, self.name = cache(self.value), cache(self.name)
        self.changes, self._initial = cache(self.changes), cache(self._initial)
        for node in self.nodes:
            for name in _bound_names(node):
                is_shared = isinstance(node, ast.Global | ast.Nonlocal) or name == "*"
                for scope in self._scopes(node)[: None if is_shared else 1]:
                    self._bound[scope, name].append(node)
        for node in (each for each in self.nodes if isinstance(each, ast.Name) and not _bound_names(each)):
            for binding in self._bindings(node):
                self._reads[binding].append(node)

    def _path(self, node: ast.AST | None) -> list[ast.AST]:
        return [node, *self._path(self._parents.get(node))] if node else []

    def _scopes(self, node: ast.AST) -> list[ast.AST | None]:
        """Return the functions enclosing a node, innermost first, followed by None for module scope."""
        path = self._path(node)[1:]
        is_default = any(isinstance(each, ast.arguments) for each in path) and not isinstance(node, ast.arg)
        return [*(each for each in path if isinstance(each, _FUNCTIONS)), None][is_default:]

    def _bindings(self, node: ast.Name) -> list[Any]:
        return next(filter(None, (self._bound[scope, node.id] for scope in self._scopes(node))), [])

    def calls(self, pattern: str) -> list[ast.Call]:
        """Return the calls whose function name, as imported or as written, ends with the regex `pattern`."""
        names = {each: f"{self.name(each.func)} {getattr(each.func, 'id', '')}" for each in self._calls}
        return [each for each, name in names.items() if re.search(rf"\b({pattern})( |$)", name)]

    def name(self, node: ast.AST) -> str:
        """Return the qualified name that a node refers to, such as `trl.GRPOConfig`, or "".

        A trainer subclass without its own `__init__` resolves to its base class.
        """
        match node := self.origin(node):
            case ast.alias(name):
                return f"{getattr(self._parents[node], 'module', None) or ''}.{name}".lstrip(".")
            case ast.Attribute(owner, name):
                return f"{self.name(owner)}.{name}"
            case ast.ClassDef(bases=[base], body=body) if self.name(base).endswith("Trainer"):
                return "" if any(_bound_names(each) == ["__init__"] for each in body) else self.name(base)
            case _:
                return node.id if isinstance(node, ast.Name) and not _bound_names(node) else ""

    def value(self, node: ast.AST) -> Any:
        """Evaluate a literal or integer arithmetic, returning an `Open` placeholder for anything else."""
        made: Any = self.origin(node)
        if isinstance(made, ast.BinOp) and type(made.op) in _OPERATORS:
            a, b = self.value(made.left), self.value(made.right)
            if type(a) is type(b) is int and abs(a * b) < 2**63:
                return _OPERATORS[type(made.op)](a, b)
        try:
            value = ast.literal_eval(made)
        except (ValueError, TypeError):
            return left_open(made)
        return left_open(made) if isinstance(value, list | dict | set) and self.changes(made) else value

    def origin(self, node: ast.AST) -> ast.AST:
        """Trace a node back to the expression, import or definition that produces its value."""
        match node, self._parents.get(node):
            case ast.Name(ctx=ast.Load()), _ if bindings := self._bindings(node):
                return self.origin(self._binding(node, bindings))
            # Unsloth's `model, tokenizer = ...`.
            case ast.Name(ctx=ast.Store()), ast.Tuple([first, _]) as pair if first is node:
                given: Any = getattr(self._parents[pair], "value", node)
                is_load = isinstance(given, ast.Call) and self.name(given.func).endswith("from_pretrained")
                return given if is_load else node
            case ast.Name(ctx=ast.Store()), ast.Assign(_, value) | ast.AnnAssign(value=ast.expr() as value):
                return self.origin(value)
            case ast.arg(), own if own and (call := self._only_call(self._parents[own])):
                given = _parameters(call, self._parents[own])
                return self.origin(given[node]) if node in given else node
            case ast.IfExp(test, body, other), _ if not isinstance(holds := self.value(test), Open):
                return self.origin(body if holds else other)
            case ast.Attribute(owner, name) | ast.Subscript(owner, ast.Constant(str() as name)), _:
                found = self.fields(owner) if self._initial(self.origin(owner)) else {}
                return self.origin(found[name]) if name in found else node
            case ast.Call(function), _ if isinstance(own := self.origin(function), ast.FunctionDef):
                ends = (each for each in ast.walk(own) if isinstance(each, ast.Return | ast.Yield))
                match [each for each in ends if self._scopes(each)[0] is own]:
                    case [ast.Return(ast.expr() as value) as last] if self._parents[last] is own:
                        is_maker = not own.decorator_list and isinstance(self.origin(value), _FUNCTIONS)
                        return self.origin(value) if is_maker or self._only_call(own) else node
                return node
            case _:
                return node

    def may_repeat(self, node: ast.AST) -> bool:
        """Return whether a node lies in a loop, or in a function that may be called more than once."""
        outer = next((each for each in self._path(node) if isinstance(each, _REPEATING)), None)
        return self.may_repeat(call) if (call := self._only_call(outer)) else outer is not None

    def _binding(self, node: ast.Name, bindings: list[Any]) -> ast.AST:
        """Return the assignment that defines the variable at `node`, or an unknown-value placeholder.

        With several assignments, the last one before `node` wins, but only if all are in one block with
        `node`.
        """
        if all(isinstance(each, ast.alias) and each.name == bindings[0].name for each in bindings):
            return bindings[0]
        is_global = isinstance(bindings[0], ast.Name) and self._scopes(bindings[0]) == [None]
        stars = self._bound[None, "*"] if is_global else []
        order = {each: i for i, each in enumerate(self._block(bindings[0]))}
        at = next((order[each] for each in self._path(node) if each in order), 0)
        statements = [self._statement(each) for each in bindings]
        before = [each for each, own in zip(bindings, statements, strict=True) if order.get(own, at) < at]
        is_straight = all(each in order and type(each) in _BINDING for each in statements)
        is_timely = before == bindings or self._scopes(node) == self._scopes(bindings[0])
        is_later = all(isinstance(each, ast.alias) and each.lineno < bindings[0].lineno for each in stars)
        if before and is_straight and is_timely and is_later:
            return max(before, key=lambda each: (each.lineno, each.col_offset))
        candidates = bindings + stars
        return left_open(max(candidates, key=lambda each: each.lineno)) if candidates[1:] else bindings[0]

    def _statement(self, node: ast.AST) -> ast.stmt:
        return next(each for each in self._path(node) if isinstance(each, ast.stmt))

    def _block(self, node: ast.AST) -> list[Any]:
        parts = ast.iter_fields(self._parents[statement := self._statement(node)])
        return next(part for _, part in parts if isinstance(part, list) and statement in part)

    def _only_call(self, function: Any) -> ast.Call | None:
        """Return the only call of an undecorated function, or None if the function is used in any other place."""
        if isinstance(function, ast.FunctionDef) and not function.decorator_list:
            match [(each, self._parents[each]) for each in self._reads[function]]:
                case [(name, ast.Call(called) as call)] if called is name and self.origin(name) is function:
                    return call
        return None

    def keywords(self, call: ast.Call) -> Fields:
        """Return a call's keyword arguments, expanding any `**` arguments."""
        found: Fields = {}
        for each in call.keywords:
            found |= {each.arg: each.value} if each.arg else self.fields(each.value)
        return found

    def fields(self, node: ast.AST) -> Fields:
        """Return the fields of a dict, config object or argparse namespace as AST nodes, by name."""
        initial = self._initial(made := self.origin(node))
        found = {REST: left_open(made)} if initial is None else initial
        changed: Fields = {}
        for each in self.changes(made):
            value = None if _field(each) in changed else self._stored(each, made)
            changed[_field(each)] = value or left_open(each)
        return (dict.fromkeys(found, changed[REST]) if REST in changed else found) | changed

    def _stored(self, change: Any, made: ast.AST) -> ast.AST | None:
        """Return the value that an `obj.field = value` statement stores, or None if it is uncertain.

        The value is certain if the statement is in the block that creates `obj`, and every earlier use of
        `obj` also assigns a field.
        """
        match statement := self._parents[change], self._parents.get(made):
            case ast.Assign(_, value), ast.Assign([name]) as start if _field(change) != REST:
                earlier = [self._parents[each] for each in self._reads[name] if each.lineno <= change.lineno]
                is_beside = change in earlier and statement in self._block(start)
                return value if is_beside and all(each in self.changes(made) for each in earlier) else None
            case _:
                return None

    def _initial(self, made: ast.AST) -> Fields | None:
        """Return the initial fields of the object that the expression `made` creates.

        Return None unless it is a dict, a known config class or parsed argparse options.
        """
        match made:
            case ast.Dict(keys, items) if all(isinstance(each, ast.Constant) for each in keys):
                return {str(self.value(key)): item for key, item in zip(keys, items, strict=True) if key}
            case ast.Call(ast.Attribute(owner, "parse_args"), [], []):
                return self._options(self.origin(owner))
            case ast.Call(function, [] | [ast.Constant()]) if re.fullmatch(_CONFIGS, self.name(function)):
                return self.keywords(made)
            case _:
                return None

    def _options(self, made: ast.AST) -> Fields | None:
        """Return the options that the argparse parser created by `made` would parse from the command line.

        Values are AST nodes, so defaults stay unevaluated. Return None if the parser cannot be emulated. It
        is assumed to be the program's only parser, so every `add_argument` call is applied to it.
        """
        parser, methods = _Parser(add_help=False), [each.attr for each in self.attributes]
        if not isinstance(made, ast.Call) or self.name(made.func) != "argparse.ArgumentParser":
            return None
        if methods.count("parse_args") > 1 or {"argv", "set_defaults"} & {*methods} or self.changes(made):
            return None
        try:
            for call in (each for each in self._calls if getattr(each.func, "attr", "") == "add_argument"):
                given = self.keywords(call)
                own = {key: self.value(given[key]) for key in given.keys() & {"action", "dest", "nargs"}}
                own |= {key: given[key] for key in given.keys() & {"default", "const", REST}}
                kind = self.name(given["type"]) if "type" in given else "str"
                own |= {} if "action" in given else {"type": partial(_converted, kind, call)}
                parser.add_argument(*map(self.value, call.args), **own)
            options = vars(parser.parse_known_args(self._command)[0])
        except (argparse.ArgumentError, ValueError, TypeError, AttributeError):
            return None
        plain = partial(ast.Constant, lineno=made.lineno)
        return {key: each if isinstance(each, ast.AST) else plain(each) for key, each in options.items()}

    def changes(self, node: ast.AST) -> list[ast.AST]:
        """Return the AST nodes that may mutate the object at `node`, following its aliases."""
        if isinstance(node, ast.Name | ast.arg) and _bound_names(node):
            # Rebinding counts as a change, since `|=` mutates in place.
            rebindings = self._bound[self._scopes(node)[0], _bound_names(node)[0]][1:]
            return rebindings or [each for read in self._reads[node] for each in self.changes(read)]
        if (further := self._receivers(node)) is None:
            return [self._parents[node] if hasattr(self._parents[node], "lineno") else node]
        return [change for each in further for change in self.changes(each)]

    def _receivers(self, node: ast.AST) -> list[Any] | None:
        """Return the variables and expressions that become aliases of the object at `node`.

        Return None if this use may mutate the object.
        """
        match parent := self._parents.get(node), self._parents.get(parent):
            case ast.Assign(targets), _ if all(isinstance(each, ast.Name) for each in targets):
                return targets
            case ast.AnnAssign(ast.Name() as target), _:
                return [target]
            case ast.Return(), _ if call := self._only_call(self._scopes(node)[0]):
                return [call]
            case (ast.Attribute(attr="__dict__") | ast.IfExp() | ast.Call(ast.Name(id="vars")), _):
                return [parent]
            case ast.Attribute(attr=method), ast.Call(function) if function is parent:
                return [] if re.fullmatch(_NON_MUTATING_CALLS, f".{method}") else None
            case (ast.Attribute(ctx=ast.Load()) | ast.Subscript(ctx=ast.Load()) | ast.keyword(arg=None), _):
                return []
            case (ast.Call() as call, _) | (ast.keyword(), ast.Call() as call):
                if isinstance(function := self.origin(call.func), ast.FunctionDef):
                    given = _parameters(call, function)
                    return [name for name in given if given[name] is node] or None
                if not re.fullmatch(f"{_NON_MUTATING_CALLS}|.*Trainer", name := self.name(function)):
                    return None
                field = getattr(parent, "arg", "args" if name.endswith("Trainer") else "")
                # The call's result may keep a reference to the object.
                kept = [each for each in self.attributes if each.attr == field]
                return [] if node in kept else kept
            case _:
                return [] if parent is None or isinstance(parent, _READ_ONLY_NODES) else None


def _parameters(call: ast.Call, function: Any) -> dict[ast.AST, ast.expr]:
    """Map a function's parameters to the explicit positional and keyword arguments of a call."""
    if function.decorator_list or function.args.posonlyargs or ast.Starred in map(type, call.args):
        return {}
    named = {each.arg: each.value for each in call.keywords}
    given: dict[Any, ast.expr] = {each: named[each.arg] for each in function.args.args if each.arg in named}
    return given | dict(zip(function.args.args, call.args, strict=False))


def _converted(kind: str, place: ast.AST, text: str) -> ast.AST:
    return ast.copy_location(ast.Constant(_TYPES[kind](text)) if kind in _TYPES else Open(), place)


def _field(change: ast.AST) -> str:
    """Return the name of the field that a mutation sets, or the wildcard `REST` if it could be any field."""
    match change:
        case ast.Attribute(_, name, ast.Store()) | ast.Subscript(_, ast.Constant(str() as name), ast.Store()):
            return name
        case ast.Call(ast.Name(id="setattr"), [_, ast.Constant(str() as name), _]):
            return name
        case _:
            return REST


def _bound_names(node: ast.AST) -> list[str]:
    """Return the variable names that an AST node binds, with `*` meaning any name."""
    match node:
        case ast.Name(name, ast.Store() | ast.Del()) | ast.arg(name):
            return [name]
        case ast.alias(name, other):
            return [other or name.partition(".")[0]]
        case ast.Global(names) | ast.Nonlocal(names):
            return names
        case ast.Call(ast.Name(id="globals" | "exec"), [] | [_]):
            return ["*"]
        case _:
            return [name] if (name := getattr(node, "name", None)) else []

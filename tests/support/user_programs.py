"""Code as users write it, and commands that store it under one Python and load it under another.

Each program defines `f`, which takes no arguments. `NUMBER` stands for a digit on which its result depends.

    python -m tests.support.user_programs write FOLDER    # prints each program's result and hash
    python -m tests.support.user_programs read FOLDER...  # prints those of each folder's copies
"""

import json
import pickle
import sys
from pathlib import Path
from types import ModuleType

from libra.usercode.digest import code_of
from libra.usercode.snapshot import capture, load_saved
from tests.support.cells import run_cell

NEW_CELL = "\n# %%\n"
PROGRAMS = {
    "redefined cell": """
def g(): return 0
def f(): return g()
# %%
def g(): return NUMBER
""",
    "replaced definition": """
def g(): return NUMBER
old = g
# %%
def g(): return 0
def f(): return old(), g()
""",
    "bases in other cells": """
class Base:
    scale = 0
    def value(self): return self.scale
# %%
class Mixin:
    def value(self): return super().value() + 10
# %%
class Mine(Mixin, Base):
    __hidden = 100
    def value(self):
        inner = lambda: self.__hidden
        return super(Mine, self).value() + inner() + len(__class__.__name__)
Base.scale = NUMBER
def f(): return Mine().value(), Mine.__qualname__
""",
    "patched method": """
class A:
    def value(self): return 0
# %%
def value(self): return NUMBER
A.value = value
def f(): return A().value()
""",
    "class body that read a variable": """
n = NUMBER
class A:
    size = n
del n
def f(): return A.size
""",
    "lambdas on one line": """
fs = [lambda x: x + 1, lambda x: x * NUMBER, lambda x: (lambda y: x - y)(1), lambda x, k=4: x + k]
f = lambda: [each(5)  # A comment.
             for each in fs]
""",
    "lambdas in a loop": """
fs = [lambda i=i: i + NUMBER for i in range(3)]
def f(): return [each() for each in fs]
""",
    "shared cell": """
def counter(start):
    def add():
        nonlocal start
        start += 1
    def reset(to):
        nonlocal start
        start = to
    return add, reset, lambda: start
add, reset, read = counter(NUMBER)
def f():
    first = read()
    add()
    second = read()
    reset(first)
    return first, second
""",
    "recursion": """
def even(n): return n == 0 or odd(n - 1)
def odd(n): return n != 0 and even(n - 1)
def make():
    def factorial(n): return n * factorial(n - 1) if n else 1
    return factorial
factorial = make()
def f(): return even(4), factorial(NUMBER)
""",
    "local class": """
def make(k):
    class Local:
        size = k
        def twice(self): return 2 * k
        class Inner:
            def name(self): return type(self).__qualname__
    return Local
L = make(NUMBER)
def f(): return L.size, L().twice(), L.Inner().name()
""",
    "definitions in a function": """
import math
LIMIT = NUMBER
def f():
    class Local:
        limit = LIMIT
        def root(self, digits: int = 2) -> float: return round(math.sqrt(self.limit), digits)
    return Local().root(), Local.__qualname__, Local.root.__qualname__
""",
    "decorators": """
import contextlib, functools
def times(k):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*arguments, **keywords): return k * function(*arguments, **keywords)
        return wrapper
    return decorate
@contextlib.contextmanager
def opened(): yield 7
@times(NUMBER)
@functools.lru_cache(maxsize=3)
def g(x, /, *, y=2):
    '''Text.'''
    with opened() as z:
        return x + y + z
def f(): return g(1), g.__name__, g.__doc__
""",
    "decorator that is a class": """
import functools
class Times:
    def __init__(self, function): functools.update_wrapper(self, function)
    def __call__(self): return NUMBER * self.__wrapped__()
@Times
def f() -> int:
    '''Two lines
    of text.'''
    return 3
""",
    "single dispatch": """
import functools
@functools.singledispatch
def g(x): return 0
@g.register
def _(x: int): return NUMBER
def f(): return g(1), g("")
""",
    "partial of a method": """
import functools
class Scorer:
    def __init__(self, weight): self.weight, self.seen = weight, {"a", "b"}
    def score(self, x, y): return self.weight * x + y + len(self.seen)
    half = functools.partialmethod(score, 0.5)
scorer = Scorer(0)
scorer.weight = NUMBER
f = functools.partial(scorer.half, y=1)
""",
    "descriptors": """
import functools
@functools.total_ordering
class A:
    __slots__ = ("__x", "__dict__")
    def __init__(self): self.x = NUMBER
    @property
    def x(self): return self.__x
    @x.setter
    def x(self, value): self.__x = value
    @functools.cached_property
    def y(self): return self.x + 1
    @classmethod
    def new(cls): return cls()
    @staticmethod
    def one(): return 1
    def __lt__(self, other): return self.x < other.x
a = A()
def f(): return a.x, A.new().y, A.one(), a >= A(), vars(A())
""",
    "dataclasses": """
import copy, dataclasses
from dataclasses import KW_ONLY, InitVar, dataclass, field
from typing import ClassVar, Literal, Optional
@dataclass(frozen=True, slots=True, order=True)
class Point:
    x: int = NUMBER
    mode: Literal["a", "b"] = field(default="a", compare=False, metadata={"unit": "s"})
@dataclass
class Base:
    count: ClassVar[int] = 3
    start: InitVar[int] = 4
    items: list["Point"] = field(default_factory=lambda: [Point()])
    def __post_init__(self, start): self.total = start + self.count
    def child(self): return Child(other=None)
@dataclass
class Child(Base):
    _: KW_ONLY
    other: Optional[int | float]
    def __repr__(self): return "child"
ORIGIN = Point(0)
def f():
    child = Base().child()
    try:
        ORIGIN.x = 1
    except dataclasses.FrozenInstanceError:
        return (repr(Base()), repr(child), child.total, dataclasses.asdict(child), ORIGIN < Point(),
                len({Point(), Point()}), copy.deepcopy(ORIGIN) == ORIGIN, hasattr(ORIGIN, "__dict__"),
                dict(dataclasses.fields(Point)[1].metadata))
""",
    "dataclass with string annotations": """
from __future__ import annotations
from dataclasses import dataclass, fields
from typing import ClassVar
@dataclass
class A:
    count: ClassVar[int] = 3
    x: int = 0
A.__init__.__defaults__ = (NUMBER,)
def f():
    def inner(x: Missing): return x
    return inner(A().x), [each.name for each in fields(A)], A.count
""",
    "subclass of a config of Libra": """
from dataclasses import dataclass
from libra.api import AdmissionConfig
@dataclass(frozen=True)
class Config(AdmissionConfig):
    extra: int = NUMBER
def f(): return repr(Config(prefetch_trajectories=2))
""",
    "enums": """
import enum
class Planet(enum.Enum):
    EARTH = (5, NUMBER)
    HOME = (5, NUMBER)
    def __init__(self, mass, radius): self.radius = radius
    @classmethod
    def _missing_(cls, value): return cls.EARTH
    @property
    def twice(self): return 2 * self.radius
class Mode(str, enum.Enum):
    FAST = "fast"
    __str__ = str.__str__
class Bits(enum.IntFlag):
    A = enum.auto()
    B = enum.auto()
class Word(enum.StrEnum):
    YES = enum.auto()
TABLE = {Mode.FAST: Bits.A | Bits.B}
def f(): return Planet(0).twice, Planet.HOME.name, str(Mode.FAST), repr(TABLE["fast"]), f"{Word.YES}", len(Planet)
""",
    "named tuples": """
import collections, typing
Pair = collections.namedtuple("Pair", "a b", defaults=[NUMBER])
class Row(typing.NamedTuple):
    x: int
    y: float = 0.5
    def __repr__(self): return f"<{self.x}>"
class Typed(typing.TypedDict, total=False):
    x: int
ROW = Row(1)
def f(): return repr(Pair(0)), repr(ROW._replace(x=2)), Row(3)._asdict(), Typed(x=1), sorted(Typed.__optional_keys__)
""",
    "generics and protocols": """
import abc, typing
type Tree = int | list[Tree]
Id = typing.NewType("Id", int)
P = typing.ParamSpec("P")
@typing.runtime_checkable
class Sized(typing.Protocol):
    def size(self) -> int: ...
class Shape(abc.ABC):
    @abc.abstractmethod
    def size(self): ...
class Box[T: int](Shape):
    def __init__(self, item: T): self.item: T = item
    def size(self) -> Tree: return self.item
def call[R](function: typing.Callable[P, R]) -> R: return function()
def f():
    sized = isinstance(Box(0), Sized), isinstance(0, Sized)
    return call(Box[int](Id(NUMBER)).size), sized, list(Shape.__abstractmethods__)
""",
    "metaclass and exception": """
class Meta(type):
    def size(cls): return NUMBER
class A(metaclass=Meta): pass
class Mine(ValueError): pass
def f():
    try:
        raise Mine(A.size())
    except ValueError as error:
        return repr(error)
""",
    "pydantic model": """
import pydantic
class Answer(pydantic.BaseModel):
    value: int = 0
    @pydantic.field_validator("value")
    @classmethod
    def more(cls, value): return value + NUMBER
def f(): return Answer(value="1").value
""",
    "default of a pydantic field": """
import pydantic
class Limits(pydantic.BaseModel):
    size: int = pydantic.Field(NUMBER, gt=0)
def f(): return Limits().size
""",
    "attrs class": """
import attrs
@attrs.frozen
class A:
    x: int = NUMBER
    y: list = attrs.field(factory=list)
def f(): return repr(A()), A() == A()
""",
    "data of the standard library": """
import collections, datetime, decimal, fractions, logging, operator, random, re
from math import floor
from pathlib import Path
DATA = [Path("a/b"), re.compile("a+", re.I), collections.Counter("aab"), collections.deque([1], 2),
        decimal.Decimal("1.5"), collections.defaultdict(lambda: 0),
        fractions.Fraction(1, 3), datetime.date(2020, 1, 2), {1, 2}, "\\U0001fae9"]
RNG, LOG, FIRST = random.Random(1), logging.getLogger("mine"), operator.itemgetter(0)
DATA.append(NUMBER)
def f(): return list(map(str, DATA[:5])), DATA[5]["x"], FIRST(DATA[::-1]), floor(RNG.getstate()[1][1]), LOG.name
""",
    "imports": """
import xml.dom.minidom
import numpy as np
W = np.array([1, NUMBER])
def f():
    import json
    from os.path import join
    return xml.dom.minidom.parseString("<a/>").toxml(), json.dumps(np.sum(W).item()), join("a", "b")
""",
    "statements": '''
import asyncio
async def numbers():
    for each in range(NUMBER + 1):
        yield each
async def total(): return sum([each async for each in numbers()])
if True:
    def f():
        global CALLED
        CALLED = text = """a # no comment
  b é"""  # A comment.
        match {"k": (row := {"x": 1.5})}:
            case {"k": value} if any(each in (1.5, "\\d") for each in value.values()):
                return f"{row["x"]:>{4}.{1}f} {text!r}", asyncio.run(total()), CALLED
''',
    "computed names": """
def weight_a(): return NUMBER
SCALE = 2
def f(): return globals()["weight_" + "a"]() * eval("SCALE"), eval("1", {})
""",
}


def loaded(name: str, number: int = 1) -> object:
    """Run a program's cells in a new notebook, and return its `f`."""
    main, sys.modules["__main__"] = sys.modules["__main__"], (notebook := ModuleType("__main__"))
    try:
        for cell in PROGRAMS[name].replace("NUMBER", str(number)).split(NEW_CELL):
            run_cell(cell, vars(notebook))
    finally:
        sys.modules["__main__"] = main
    return notebook.f


def outcome(function) -> list:
    """Return a function's hash, and then its result as JSON stores it."""
    return [code_of(function).digest, json.loads(json.dumps(function()))]


def write(folder: Path) -> dict:
    """Store each program's snapshot in `folder`, and return the outcomes of the originals."""
    found = {}
    for name in PROGRAMS:
        snapshot = capture({name: (function := loaded(name))})
        assert snapshot.can_travel, (name, snapshot.problem)
        for file, content in snapshot.files(f"{name}.pickle", pickle.dumps(snapshot.saved(0))).items():
            (folder / file).write_bytes(content)
        found[name] = outcome(function)
    return found


def read(folder: Path) -> dict:
    """Return the outcomes of the copies in `folder`."""
    return {file.stem: outcome(load_saved(file)) for file in folder.glob("*.pickle")}


if __name__ == "__main__":
    command = {"write": write, "read": read}[sys.argv[1]]
    print(json.dumps([command(Path(each)) for each in sys.argv[2:]]))

"""Fails when a worker thread changes state that the event loop owns.

A worker is an executor call or a thread that an event loop has started. It may change only the objects that it has
created itself, and those listed in `ownership_exceptions`. Every class of `odradek.broker` and `odradek.storage` is
checked without being declared, and the product code contains no part of the check.

- For an interpreted class, the check covers assignments to attributes, and changes to the dicts, lists, sets and deques
  that were created empty for an attribute.
- Compiled code assigns attributes directly. A worker may therefore not call any method of a compiled class that holds
  broker state. With ODRADEK_PURE=1, all classes are interpreted.

The check does not see reads, nested containers, containers that were not empty when they were assigned, changes through
`heapq`, or asyncio's own objects. This module imports little, because every process of a test loads it.
"""

import sys
from _thread import get_ident
from collections import Counter, OrderedDict, defaultdict, deque
from functools import wraps
from importlib import _bootstrap
from types import ClassMethodDescriptorType, MethodDescriptorType, ModuleType

from ownership_exceptions import COMPILED_STATE, EXCLUSIVE_ACCESS, HANDED_OVER, THREAD_SAFE, UNCHECKED_PACKAGES

CHECKED_PACKAGES = ("odradek.broker.", "odradek.storage.")
CONSTRUCTORS = ("__init__", "__post_init__")
MUTATORS = """
    __setitem__ __delitem__ __iadd__ __ior__ __iand__ __isub__ add append appendleft clear difference_update discard
    extend extendleft insert intersection_update move_to_end pop popitem popleft remove reverse rotate setdefault sort
    update
"""

_SHARED = HANDED_OVER | THREAD_SAFE

violations: list[str] = []
"""The violations in this process, in case the worker's caller has swallowed the exception."""


class OwnershipViolation(AssertionError):
    """A worker has changed state that the event loop owns."""


class _Worker:
    """The write permissions of one executor call, which the threads that it starts inherit."""

    def __init__(self, created: set[int], accessible: tuple[str, ...]) -> None:
        self.created = created  # object ids
        self.accessible = accessible  # from the callers of a thread that another worker has started


_workers: dict[int, _Worker] = {}  # by thread id


def install() -> None:
    """Check the modules that are loaded already, and those that are imported later. Later calls do nothing."""
    # This function is private, but it is the only one that every import passes through, whatever the loader.
    load = _bootstrap._load_unlocked
    if hasattr(load, "__wrapped__"):
        return

    @wraps(load)
    def load_and_instrument(spec):
        module = load(spec)
        _instrument_module(module)
        if spec.name.startswith("odradek.") and _is_compiled(module):  # it imports the others without importlib
            for name in sys.modules["odradek._compiled"].MODULES:
                _instrument_module(sys.modules.get(name))
        return module

    _bootstrap._load_unlocked = load_and_instrument
    for module in list(sys.modules.values()):
        _instrument_module(module)


def _is_compiled(module) -> bool:
    return str(getattr(module, "__file__", "")).endswith(".so")


def _instrument_module(module) -> None:
    name = module.__name__ if type(module) is ModuleType else ""
    if name == "threading":
        module.Thread.start = _start_as_worker(module.Thread.start)
    elif name == "concurrent.futures.thread":
        module.ThreadPoolExecutor.submit = _submit_as_worker(module.ThreadPoolExecutor.submit)
    elif name.startswith(CHECKED_PACKAGES) and not name.startswith(UNCHECKED_PACKAGES):
        for cls in list(vars(module).values()):
            if not isinstance(cls, type) or cls.__module__ != name:
                continue
            if not _is_compiled(module):
                _check_attributes(cls)
            elif cls.__name__ in COMPILED_STATE:
                _check_methods(cls)


# --- workers ---


def _is_on_event_loop() -> bool:
    events = sys.modules.get("asyncio.events")
    return events is not None and events._get_running_loop() is not None


def _as_worker(call):
    """Return a function that runs `call` as a worker, if the current thread is an event loop or a worker."""
    if _is_on_event_loop():
        worker = _Worker(set(), ())
    elif (parent := _workers.get(get_ident())) is not None:
        worker = _Worker(parent.created, _get_accessible_classes(parent))
    else:
        return call

    def run(*args, **kwargs):
        _workers[get_ident()] = worker
        try:
            return call(*args, **kwargs)
        finally:
            _workers.pop(get_ident(), None)

    return run


def _submit_as_worker(submit):
    return lambda pool, call, /, *args, **kwargs: submit(pool, _as_worker(call), *args, **kwargs)


def _start_as_worker(start):
    def run(thread):
        if getattr(thread._target, "__module__", None) != "concurrent.futures.thread":
            thread._target = thread._target and _as_worker(thread._target)
        start(thread)

    return run


def _get_accessible_classes(worker: _Worker) -> tuple[str, ...]:
    """Return the prefixes of the classes whose objects the functions on this thread's stack may change."""
    prefixes, frame = worker.accessible, sys._getframe()
    while frame is not None:
        prefixes += EXCLUSIVE_ACCESS.get(frame.f_code.co_qualname, ())
        frame = frame.f_back
    return prefixes


def _check(owner_id: int, cls: type, name: str) -> None:
    """Raise OwnershipViolation unless the current worker may change an attribute."""
    worker = _workers[get_ident()]
    if owner_id in worker.created or _is_on_event_loop():
        return
    attribute = f"{cls.__name__}.{name}"
    if attribute in _SHARED or any(base.__name__ in _SHARED for base in cls.__mro__):
        return
    if f"{cls.__module__}.{cls.__name__}".startswith(_get_accessible_classes(worker)):
        return
    _fail(attribute)


def _fail(attribute: str) -> None:
    import traceback

    message = f"a worker thread has changed {attribute}, which the event loop owns"
    violations.append(f"{message}\n{''.join(traceback.format_stack(sys._getframe(3)))}")
    print("ERROR", violations[-1], file=sys.stderr, flush=True)
    raise OwnershipViolation(message)


# --- interpreted classes ---


def _check_attributes(cls: type) -> None:
    if cls.__setattr__ is object.__setattr__ and not issubclass(cls, (tuple, BaseException)):
        cls.__setattr__ = _set_attribute


def _set_attribute(self, name: str, value, _set=object.__setattr__) -> None:
    if _workers and get_ident() in _workers:
        caller = sys._getframe(1)
        if caller.f_code.co_name in CONSTRUCTORS and caller.f_locals.get("self") is self:
            _workers[get_ident()].created.add(id(self))
        _check(id(self), type(self), name)
    # A container can be replaced only if nothing else refers to it.
    if type(value) in _CHECKED_TYPES and not value and sys.getrefcount(value) == _TEMPORARY_REFCOUNT:
        # Since Python 3.14, the reference in a local variable may not be counted.
        is_local = sys.version_info >= (3, 14) and id(value) in map(id, sys._getframe(1).f_locals.values())
        if not is_local:
            value = _to_checked(value, (id(self), type(self), name))
    _set(self, name, value)


def _to_checked(empty, owner: tuple[int, type, str]):
    checked_type = _CHECKED_TYPES[type(empty)]
    if type(empty) is deque:
        checked = checked_type(maxlen=empty.maxlen)
    else:
        checked = checked_type(empty.default_factory) if type(empty) is defaultdict else checked_type()
    checked.owner = owner
    return checked


def _create_checked_type(base: type) -> type:
    def check_calls(mutate):
        def run(self, *args, **kwargs):
            if _workers and get_ident() in _workers and self.owner is not None:
                _check(*self.owner)
            return mutate(self, *args, **kwargs)

        return run

    methods = {name: check_calls(getattr(base, name)) for name in MUTATORS.split() if hasattr(base, name)}
    return type(base.__name__, (base,), {**methods, "owner": None, "__reduce_ex__": _reduce})


def _reduce(checked, protocol: int):
    """Copy and pickle a checked container as its base type."""
    base = type(checked).__base__
    if base is deque:
        return base, (list(checked), checked.maxlen)
    if base is defaultdict:
        return base, (checked.default_factory, dict(checked))
    return base, (dict(checked) if isinstance(checked, dict) else list(checked),)


class _RefcountProbe:
    def __setattr__(self, name: str, value) -> None:
        vars(self)[name] = sys.getrefcount(value)


_CHECKED_TYPES = {
    base: _create_checked_type(base) for base in (dict, list, set, deque, defaultdict, OrderedDict, Counter)
}
_probe = _RefcountProbe()
_probe.refcount = []
_TEMPORARY_REFCOUNT = _probe.refcount


# --- compiled classes ---


def _check_methods(cls: type) -> None:
    def check_calls(name: str, method):
        @wraps(method)
        def run(self, *args, **kwargs):
            if _workers and get_ident() in _workers:
                _check(id(self), cls, name)
            return method(self, *args, **kwargs)

        return run

    def record_result(create):
        def run(*args, **kwargs):
            result = create(*args, **kwargs)
            if worker := _workers.get(get_ident()):
                worker.created.add(id(result))
            return result

        return staticmethod(run)

    for name, method in list(vars(cls).items()):
        if isinstance(method, MethodDescriptorType) and not name.startswith("_"):
            setattr(cls, name, check_calls(name, method))
        elif isinstance(method, ClassMethodDescriptorType):
            setattr(cls, name, record_result(getattr(cls, name)))

"""Map event types to their handlers.

A route is a handler together with its options.
"""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace, UnionType
from typing import Any, Final, Literal, TypeAlias, TypeVar, get_args, get_origin, get_type_hints

from psycopg import Connection

from outbox_connectors.event.payload_classes import is_payload_class, reader_of
from outbox_consumers.errors import Reject, UnknownEventType, UsageError
from outbox_consumers.event import Event
from outbox_consumers.handlers.middleware import Middleware, check_middleware, is_async_middleware, name_of
from outbox_consumers.handlers.settings import Policies, require_choice

# The first parameter is a connection or a session of any driver or ORM.
Handler: TypeAlias = Callable[[Any, Event], object]
BatchHandler: TypeAlias = Callable[[Any, list[Event]], object]
AsyncHandler: TypeAlias = Callable[[Any, Event], Awaitable[object]]
AsyncBatchHandler: TypeAlias = Callable[[Any, list[Event]], Awaitable[object]]
Upcast: TypeAlias = Callable[[Any], Any]
U = TypeVar("U", bound=Upcast)
OnFailure: TypeAlias = Literal["block", "park", "dead_letter", "stop"]
PayloadVersion: TypeAlias = int | Literal["any"] | None

# The default number of attempts, for handlers that are not retried forever.
DEFAULT_ATTEMPTS: Final = 5
DEFAULT_JOB_ATTEMPTS: Final = 10

NO_HANDLER: Final = "no handler for this event type"  # the reason of such a dead letter

_NOT_CALLED: Final = float("inf")


@dataclass(slots=True)
class Route:
    """The handler for an event type and its options, as used by a Consumer or a DurableInbox worker."""

    event_type: str
    function: Callable[[Any, Any], object]
    # Used by a Consumer.
    batch_of: int = 0  # maximum number of events per call; 0: the function takes one event, not a list
    on_failure: OnFailure = "block"
    batch_token: object = field(default_factory=object, kw_only=True)  # shared by types that share a batch
    # Used by both.
    version: PayloadVersion = "any"  # as declared; None: the version that the upcasts reach
    upcasts: Mapping[int, Upcast] = field(default_factory=dict)  # by the version they start from
    distinct_from: Collection[str] = ()  # consumers that apply the same events with another effect
    payload_class: type | None = None  # of `event.data`; None: parsed JSON
    middleware: tuple[Middleware, ...] = ()  # the outermost first
    # Used by a worker of a DurableInbox.
    max_attempts: int = DEFAULT_JOB_ATTEMPTS
    timeout: float | None = None  # seconds for one call
    seconds: float = _NOT_CALLED  # estimated duration of a call
    expected_version: int | None = field(init=False)  # of the payload that the function takes; None: any
    asynchronous: bool = field(init=False)  # its calls are tasks; also set once it has returned a coroutine
    borrows_first: bool = field(init=False, default=False)  # set by ConnectionBusy

    def __post_init__(self) -> None:
        self.asynchronous = is_asynchronous(self.function)
        self.set_upcasts(self.upcasts)

    def set_upcasts(self, upcasts: Mapping[int, Upcast]) -> None:
        self.upcasts = upcasts
        if self.version is None:
            self.expected_version = max(upcasts, default=0) + 1
        else:
            self.expected_version = None if self.version == "any" else self.version

    def prepare(self, events: Sequence[Event]) -> None:
        """Bind the first event of a call to this route, and decode the events that have a payload class.

        The other events of a batch were bound when they were read. A payload with another version, or one
        that does not fit the class, raises IncompatiblePayload here, before the handler is called.
        """
        events[0]._route = self
        for event in events:
            route = event._route
            if route.payload_class is not None:
                event._forget_data()
                _ = event.data
            elif route.expected_version is not None:
                event._require_version(route)

    def note_duration(self, seconds: float) -> None:
        """Update the estimated duration of this route's handler after a call that took `seconds`.

        After a slower call, the estimate jumps to `seconds`. After a faster call, it falls by at most 10 %.
        A worker uses the estimate to decide how many jobs to take in advance, and whether to mark the handled
        jobs as done before it calls a slow handler.
        """
        self.seconds = seconds if self.seconds == _NOT_CALLED else max(seconds, 0.9 * self.seconds)


class Routes:
    """The registry of event handlers for one Consumer or DurableInbox.

    Three attributes each hold the handler for a special case, or None to skip such events:

    - `fallback` handles an event whose type has no handler of its own.
    - `untyped` handles a record that has no event type.
    - `stale` handles an event that is too old to be checked for duplicates.

    Events whose type is in `ignored` are skipped, regardless of `fallback`.

    Three flags change these rules:

    - If `defers_unknown` is true, skipped events of an unknown type are owed to its first handler.
    - If `trusts_stale` is true, old events go to the normal handler for their type.
    - If `stops_untyped` is true, a record without a type stops the consumer, unless a record with a
      type has been seen. This catches a misconfigured name for the type header.
    """

    def __init__(self, policies: Policies | None = None) -> None:
        policies = policies or Policies()
        self.ignored: frozenset[bytes] = frozenset()
        self.by_type: dict[object, Route] = {}  # by the header's bytes
        self._upcasts: dict[str, dict[int, Upcast]] = defaultdict(dict)  # by type and version
        self._middleware: list[Middleware] = []
        self._tracing: list[Middleware] = []  # surrounds the application's middleware

        self.fallback = _FOR_UNKNOWN.get(policies.unknown)
        self.untyped = _FOR_UNTYPED.get(policies.unknown if policies.untyped == "stop" else policies.untyped)
        self.stops_untyped = policies.untyped == "stop" and self.fallback is None
        self.defers_unknown = policies.unknown == "defer"
        self.trusts_stale = policies.stale == "process"
        self.stale = REJECT_STALE if policies.stale == "dead_letter" else None

    def ignore(self, event_types: Iterable[object]) -> None:
        """Mark these event types as ignored. Raises UsageError if one of them has a handler."""
        for declared in event_types:
            if isinstance(declared, list | tuple | set):
                raise UsageError(
                    "ignore() takes separate arguments, not a list",
                    remedy='use ignore("OrderViewed", "CartViewed")',
                )

            name = type_name(declared)
            if name.encode() in self.by_type:
                raise _handled_and_ignored(name)
            self.ignored |= {name.encode()}

    def add(self, route: Route, declared: str | type = "") -> None:
        """Register a handler, which may be a function or a coroutine function.

        Raises UsageError for a wrong signature or option, and for a second handler of an event type.
        """
        if not route.event_type:
            raise UsageError("a handler needs an event type", remedy='use handler("OrderPlaced")')
        require_choice("on_failure", route.on_failure, OnFailure)
        if route.version not in (None, "any") and type(route.version) is not int:
            raise UsageError(f"version={route.version!r} is not valid", remedy='use a number, or "any"')
        if route.max_attempts < 1:
            raise UsageError(f"max_attempts={route.max_attempts}: must be at least 1")
        if route.timeout is not None and route.timeout <= 0:
            raise UsageError(f"timeout={route.timeout}: must be more than 0 seconds")
        if not _is_list_of_names(route.distinct_from):
            raise UsageError(
                "distinct_from must be a list of consumer names", remedy='use distinct_from=["billing"]'
            )

        _check_signature(route.function, "events" if route.batch_of else "event")
        if _is_generator(inspect.unwrap(route.function)):
            raise generator_refused(route)
        route.payload_class = _payload_class(route, declared)

        key = route.event_type.encode()
        if key in self.by_type:
            raise UsageError(f"two handlers for {route.event_type}", remedy="keep one of them")
        if key in self.ignored:
            raise _handled_and_ignored(route.event_type)
        for middleware in self._middleware:
            _check_can_surround(middleware, route)

        route.set_upcasts(self._upcasts[route.event_type])
        route.middleware = (*self._tracing, *self._middleware)
        self.by_type[key] = route

    def add_middleware(self, middleware: Middleware) -> None:
        """Register a middleware, nested inside the earlier ones. Raises UsageError if it is invalid."""
        check_middleware(middleware)
        for route in self.by_type.values():
            _check_can_surround(middleware, route)

        self._middleware.append(middleware)
        self._update_middleware()

    def set_tracing(self, middleware: Middleware | None) -> None:
        """Set or remove the outermost middleware."""
        self._tracing = [] if middleware is None else [middleware]
        self._update_middleware()

    def _update_middleware(self) -> None:
        for route in self.by_type.values():
            route.middleware = (*self._tracing, *self._middleware)

    def upcast(self, declared: str | type, from_version: int) -> Callable[[U], U]:
        """Return a decorator that registers a payload conversion from `from_version` to the next version."""
        event_type = type_name(declared)

        def register(function: U) -> U:
            if from_version in self._upcasts[event_type]:
                raise UsageError(f"two upcasts of {event_type} from version {from_version}")
            self._upcasts[event_type][from_version] = function
            if route := self.by_type.get(event_type.encode()):
                route.set_upcasts(self._upcasts[event_type])
            return function

        return register

    def add_fallback(self, route: Route) -> None:
        self.add(route)
        self.fallback = route

    def find(self, event_type: bytes | None) -> Route | None:
        """Return the route for an event type, or None if such events are skipped."""
        if event_type in self.ignored:
            return None
        return self.by_type.get(event_type, self.fallback)


def is_asynchronous(function: Callable[..., object]) -> bool:
    """Return whether a handler is asynchronous, looking through decorators, partials and `__call__`."""
    while isinstance(function, partial):
        function = function.func
    candidates = (function, inspect.unwrap(function), type(function).__call__)
    return any(map(inspect.iscoroutinefunction, candidates))


def type_name(declared: object) -> str:
    """Return the event type of a name or a payload class. Raises UsageError for anything else."""
    if isinstance(declared, str):
        return declared
    if isinstance(declared, type) and is_payload_class(declared):
        return declared.__name__

    if isinstance(declared, list | tuple | set | UnionType):
        raise UsageError(
            "only batch_handler() takes several event types, as a list",
            remedy='use batch_handler(["OrderPlaced", "OrderPaid"]), or a decorator for each type',
        )
    if callable(declared) and not isinstance(declared, type):
        raise UsageError(
            f"the decorator of {getattr(declared, '__name__', 'a function')} is missing the event type",
            remedy='use handler("OrderPlaced") or handler(OrderPlaced), with parentheses',
        )
    raise UsageError(
        f"{getattr(declared, '__name__', type(declared).__name__)} is not an event type",
        remedy='use handler("OrderPlaced"), or pass a dataclass, a pydantic model or a msgspec struct',
    )


def _payload_class(route: Route, declared: str | type) -> type | None:
    """Return the class of `event.data`, or None for parsed JSON.

    This is the class passed to the decorator. If the decorator received a name, the class comes from the
    handler's annotation.
    """
    try:
        annotated = _annotated_class(route.function)
    except NameError as error:
        if isinstance(declared, str):
            raise UsageError(
                f"the event parameter of the {declared} handler has an unknown type: {error}",
                remedy="import the class at the top of the module, not under TYPE_CHECKING",
            ) from None
        annotated = None

    payload_class = annotated if isinstance(declared, str) else declared
    if payload_class is not None and annotated is not None and not issubclass(payload_class, annotated):
        raise UsageError(
            f"the handler of {payload_class.__name__} takes an Event[{annotated.__name__}]",
            remedy="use the same class in the decorator and in the annotation",
        )

    if payload_class is not None:
        reader_of(payload_class)  # a class that cannot be read is refused now, not at its first event
    return payload_class


def refuse_names_of_annotated_classes(function: Callable[..., object], declared: Sequence[object]) -> None:
    """Raise UsageError if a handler of several types lists one by name, but annotates its class.

    An annotation applies to all the names, so it cannot tell which class belongs to which type.
    """
    hints = [_event_annotation(function)] if any(isinstance(one, str) for one in declared) else []
    while hints:
        hint = hints.pop()
        hints += get_args(hint)
        if is_payload_class(hint) and hint.__name__ in declared:
            raise UsageError(
                f"batch_handler() lists {hint.__name__} by name, but the annotation has its class",
                remedy="list the classes instead of their names, as in batch_handler([Placed, Paid])",
            )


def _annotated_class(function: Callable[..., object]) -> type | None:
    hint = _event_annotation(function)
    if get_origin(hint) is not Event and get_args(hint):
        hint = get_args(hint)[0]  # the element of a batch

    argument = get_args(hint)[0] if get_origin(hint) is Event else None
    return argument if is_payload_class(argument) else None


def _event_annotation(function: Callable[..., object]) -> Any:
    parameters = list(inspect.signature(function).parameters.values())
    hint = parameters[1].annotation if len(parameters) > 1 else None
    module_globals = getattr(inspect.unwrap(function), "__globals__", {})
    if isinstance(hint, str) and "Event[" not in hint:
        return None  # it may name what only a type checker imports

    # Resolve this annotation alone, since the others may name what only a type checker imports.
    annotated = SimpleNamespace(__annotations__={"event": hint})
    return get_type_hints(annotated, {"Event": Event, **module_globals})["event"]


def generator_refused(route: Route) -> UsageError:
    """Return the error for a handler whose body would never run."""
    return UsageError(f"the handler of {route.event_type} is a generator", remedy="remove its `yield`")


def _check_can_surround(middleware: Middleware, route: Route) -> None:
    if is_async_middleware(middleware) and not route.asynchronous:
        raise UsageError(
            f"middleware {name_of(middleware)} is asynchronous, but the handler of {route.event_type} is not",
            remedy="define the middleware with `def`, which works with both kinds of handlers",
        )


def _handled_and_ignored(event_type: str) -> UsageError:
    return UsageError(
        f"{event_type} has a handler and is ignored", remedy="remove it from ignore(), or remove its handler"
    )


def _is_list_of_names(names: object) -> bool:
    return isinstance(names, list | tuple | set | frozenset) and all(isinstance(name, str) for name in names)


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _rejecting(reason: str) -> Route:

    def reject(conn: Connection[Any], event: Event) -> None:
        raise Reject(reason)

    return Route("", reject)


def _fail_unknown(conn: Connection[Any], event: Event) -> None:
    """Stop the consumer at this event, without a retry: UnknownEventType is a kind of Stopped."""
    raise UnknownEventType(
        f"no handler for {event!r}", remedy="add a handler, or add the type to app.ignore(...)"
    )


_FAIL_UNKNOWN: Final = Route("", _fail_unknown)
_REJECT_UNKNOWN: Final = _rejecting(NO_HANDLER)
_REJECT_UNTYPED: Final = _rejecting("the record has no event type")
# By policy. The policies that are not listed skip the record.
_FOR_UNKNOWN: Final = {"dead_letter": _REJECT_UNKNOWN, "fail": _FAIL_UNKNOWN}
_FOR_UNTYPED: Final = {"dead_letter": _REJECT_UNTYPED, "fail": _FAIL_UNKNOWN}
REJECT_UNREADABLE: Final = _rejecting("the headers of the record cannot be read: a header name is not UTF-8")
REJECT_STALE: Final = _rejecting(
    "the event is older than the inbox's retention window: it may have been handled before"
)


def _check_signature(function: Callable[..., object], event_parameter: str) -> None:
    name = getattr(function, "__name__", repr(function))
    if not callable(function):
        raise UsageError(f"{name} is not a function")

    try:
        inspect.signature(function).bind(None, None)
    except TypeError as error:
        raise UsageError(
            f"handler {name} cannot be called with two arguments: {error}",
            remedy=f"define it as def {name}(conn, {event_parameter}): ...",
        ) from None

"""Serves the control API with Tornado. It runs outside the broker's process, so it survives a crash."""

from __future__ import annotations

import asyncio
import inspect
import json
import math
import re
import signal
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from http import HTTPStatus
from types import UnionType
from typing import Any, Literal, cast, get_args, get_origin

from tornado.http1connection import HTTP1Connection
from tornado.httpserver import HTTPServer
from tornado.web import Application, RequestHandler

from odradek._json import parse_json, serialize_json
from odradek.broker.web import origins
from odradek.broker.web.socket_owner import is_from_own_user
from odradek.testing._awaitable import run_in_thread
from odradek.testing._dev.broker import DATA_ACCESS_KEY, DevBroker
from odradek.testing._dev.operations import ROUTES, ControlError, Json, Operations
from odradek.testing._messages import BrokerFailed

JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "array", dict: "object"}


def serve(
    broker: DevBroker, listener: socket.socket, stop_signals: Iterable[signal.Signals], on_ready: Callable[[], None]
) -> None:
    """Serve the controls of a started broker until one of the signals arrives."""

    async def run() -> None:
        shared = {"operations": Operations(broker), "lock": asyncio.Lock()}
        application = Application(
            [(re.sub(r"{\w+}", "([^/]+)", path), _Handler, {**shared, "methods": ROUTES[path]}) for path in ROUTES],
            default_handler_class=_Handler,
            default_handler_args={**shared, "methods": {}},
            log_function=lambda handler: None,
        )
        listener.setblocking(False)
        server, stopping = HTTPServer(application), asyncio.Event()
        server.add_socket(listener)
        for signum in stop_signals:
            asyncio.get_running_loop().add_signal_handler(signum, stopping.set)
        on_ready()
        await stopping.wait()
        server.stop()
        await server.close_all_connections()

    asyncio.run(run())


class _Handler(RequestHandler):
    def initialize(self, operations: Operations, lock: asyncio.Lock, methods: Mapping[str, Callable[..., Any]]) -> None:
        self._operations = operations
        self._lock = lock  # changes run one at a time; a GET may be waiting for one of them
        self._methods = methods
        self._read_task: asyncio.Task[Any] | None = None
        self.request.headers.pop("Content-Type", None)  # `curl -d` declares JSON as a form

    async def _handle(self, *segments: str) -> None:
        try:
            self._check_sender()
            result = await self._call(segments)
        except ControlError as error:
            result = self._fail(error.status, error)
        except ValueError as error:
            result = self._fail(HTTPStatus.BAD_REQUEST, error)
        except TimeoutError as error:  # HTTP clients would repeat the request after status 408
            result = self._fail(HTTPStatus.GATEWAY_TIMEOUT, error)
        except BrokerFailed as error:
            is_running = self._operations.broker.is_running
            result = self._fail(HTTPStatus.BAD_REQUEST if is_running else HTTPStatus.CONFLICT, error)
        except asyncio.CancelledError:  # the connection is closed; Tornado would log this as an error
            return
        self.set_header("Content-Type", "text/plain; charset=utf-8" if isinstance(result, str) else "application/json")
        self.set_header("X-Content-Type-Options", "nosniff")
        self.write(result if isinstance(result, str) else serialize_json(result, json.JSONEncoder()) + "\n")

    get = head = post = put = patch = delete = options = _handle

    def on_connection_close(self) -> None:
        if self._read_task is not None:
            self._read_task.cancel()

    def _fail(self, status: HTTPStatus, error: Exception) -> Json:
        self.set_status(status)
        return {"error": str(error)}

    def _check_sender(self) -> None:
        """Reject web pages, proxies and other users. This server has no pages, so every origin is foreign."""
        headers = self.request.headers
        if not origins.is_allowed_host(origins.get_host(headers), self._operations.broker.allowed_hosts):
            raise ControlError(HTTPStatus.FORBIDDEN, origins.UNKNOWN_HOST_REASON)
        if "Origin" in headers or origins.is_embedded_by_another_site(headers):
            raise ControlError(HTTPStatus.FORBIDDEN, "web pages may not use the control API")
        if not self._operations.broker.is_open and (
            origins.is_proxied(headers, self.request.version)
            or not is_from_own_user(cast(HTTP1Connection, self.request.connection).stream.socket)
        ):
            reason = f"proxies and other users need --override {DATA_ACCESS_KEY}=open"
            raise ControlError(HTTPStatus.FORBIDDEN, reason)

    async def _call(self, segments: Iterable[str]) -> Json | str:
        method = "GET" if self.request.method == "HEAD" else self.request.method or ""
        if not self._methods:
            raise ControlError(HTTPStatus.NOT_FOUND, f"unknown path; expected one of {', '.join(ROUTES)}")
        if (operation := self._methods.get(method)) is None:
            self.set_header("Allow", allowed := ", ".join(self._methods))
            raise ControlError(HTTPStatus.METHOD_NOT_ALLOWED, f"unsupported method; expected one of {allowed}")
        fields = list_fields(operation)
        arguments = _validate(self._parse_query(fields) | self._parse_body(), fields)
        self._read_task = asyncio.current_task() if method == "GET" else None
        async with nullcontext() if method == "GET" else self._lock:
            result: Json | str | None = await run_in_thread(operation, self._operations, *segments, **arguments)
            return self._operations.get_status() if result is None else result

    def _parse_query(self, fields: Mapping[str, inspect.Parameter]) -> Json:
        values: Json = {name: self.get_query_argument(name) for name in self.request.query_arguments}
        for name in values.keys() & fields.keys():
            if "string" not in list_json_types(fields[name]):
                with suppress(ValueError):  # validation reports the expected type
                    values[name] = json.loads(values[name])
        return values

    def _parse_body(self) -> Json:
        if not self.request.body:
            return {}
        try:
            body = parse_json(self.request.body)
        except (ValueError, RecursionError) as error:
            raise ValueError(f"the body is not valid JSON: {error}") from None
        if not isinstance(body, dict):
            raise ValueError("the body must be a JSON object; see /openapi.yaml")
        return {name: float(value) if isinstance(value, float) else value for name, value in body.items()}


def list_fields(operation: Callable[..., Any]) -> dict[str, inspect.Parameter]:
    """Return the parameters that an operation takes from the body or the query."""
    parameters = inspect.signature(operation, eval_str=True).parameters
    return {name: parameter for name, parameter in parameters.items() if parameter.kind is parameter.KEYWORD_ONLY}


def list_json_types(field: inspect.Parameter) -> list[str]:
    """Return the JSON Schema types of a field, without null."""
    types = get_args(field.annotation) if isinstance(field.annotation, UnionType) else [field.annotation]
    return [JSON_TYPES.get(get_origin(each) or each, "string") for each in types if each is not type(None)]


def _validate(values: Json, fields: Mapping[str, inspect.Parameter]) -> Json:
    """Return the values that are not null, or raise ValueError with the valid choices."""
    if unknown := values.keys() - fields.keys():
        raise ValueError(f"unknown field {min(unknown)!r}; valid fields: {', '.join(fields) or 'none'}")
    for name, field in fields.items():
        value, types = values.get(name), list_json_types(field)
        if value is None and field.default is not field.empty:
            continue
        if get_origin(field.annotation) is Literal and value not in get_args(field.annotation):
            raise ValueError(f"{name} must be one of {', '.join(get_args(field.annotation))}")
        if JSON_TYPES.get(type(value)) not in types and not (type(value) is int and "number" in types):
            raise ValueError(f"{name} {'is required and ' * (value is None)}must be of type {' or '.join(types)}")
        if isinstance(value, float) and not math.isfinite(value):
            raise ValueError(f"{name} must be finite")
    return {name: value for name, value in values.items() if value is not None}

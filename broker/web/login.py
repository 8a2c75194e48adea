"""The login page, the logout and the cookies of a secured broker's console. Imported when the first client connects."""

from __future__ import annotations

import base64
import hashlib
import html
import re
from importlib.resources import files
from string import Template
from typing import Any, cast
from urllib.parse import parse_qsl

from tornado.escape import parse_qs_bytes
from tornado.web import HTTPError

from odradek.broker.web import policy
from odradek.broker.web.access import UNAUTHORIZED, HttpAccessControl
from odradek.broker.web.application import RouteHandler
from odradek.broker.web.console import LOGIN_PATH, LOGOUT_PATH
from odradek.broker.web.server import (
    HTML_CONTENT_TYPE,
    MAX_BODY_BYTES,
    READ_METHODS,
    HttpError,
    HttpRequest,
    HttpResponse,
    HttpRoute,
    HttpUser,
)
from odradek.broker.web.sessions import SESSION_LIFETIME_S

MAX_LOGIN_BYTES = 32 * 1024

# The page contains its styles and its icon, because the console's assets need a login.
_CONSOLE = files("odradek.broker.web.console")
_PAGE = Template((_CONSOLE / "templates/login.html").read_text("utf-8"))
_STYLE = (_CONSOLE / "assets/style.css").read_text("utf-8")
_ICON = base64.b64encode((_CONSOLE / "assets/icon.svg").read_bytes()).decode()
_CONTENT_SECURITY_POLICY = (
    f"default-src 'none'; style-src 'sha256-{base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()}'; "
    "img-src data:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_LOCAL_TARGET = re.compile(r"/(?![/\\])[!-~]*")
_XSRF_FIELD = re.compile(rb"(?:^|&)(_xsrf=[\w%|]{1,200})")


class SessionHandler(RouteHandler):
    """Lets browsers log in with a form. Other clients get the challenge of HTTP Basic authentication."""

    def initialize(self, route: HttpRoute | None = None) -> None:
        """See `RouteHandler`."""
        super().initialize(route)
        self._gate = cast(HttpAccessControl, self.application.gate)
        self._session = self.get_cookie(self._gate.session_cookie_name, "")
        self._is_session_form = self.request.method == "POST" and bool(
            route and route.path in (LOGIN_PATH, LOGOUT_PATH)
        )
        self._login_fields: dict[str, str] = {}

    def set_cookie(self, name: str, value: str | bytes, *args: Any, **kwargs: Any) -> None:
        """Restrict every cookie, including Tornado's own, to the console's path and scheme."""
        is_https = self._connection.peer.is_tls or self.request.headers.get("X-Forwarded-Proto", "").startswith("https")
        kwargs |= {"path": self.application.path_prefix or "/", "httponly": True, "secure": is_https, "samesite": "Lax"}
        super().set_cookie(name, value, *args, **kwargs)

    def _get_max_body_bytes(self) -> int:
        return MAX_LOGIN_BYTES if self._is_session_form else MAX_BODY_BYTES

    async def _authenticate(self, route: HttpRoute) -> HttpUser:
        peer = self._connection.peer
        if self._is_session_form:
            return HttpUser(host=peer.host)
        if not self._session:
            return await super()._authenticate(route)
        async with self._connection.hold_slot(self.application.logins):
            return await self._gate.admit(route.path, "", peer, session=self._session)

    async def _complete(self, request: HttpRequest) -> HttpRequest:
        if self._is_session_form:
            self._login_fields = dict(parse_qsl(request.body.decode(errors="replace")))
            self._check_xsrf_field(request.body)
            if request.route == LOGIN_PATH:
                await self._log_in()
            else:
                self.clear_cookie(self._gate.session_cookie_name)
            return request._replace(redirect_target=self._get_target())
        if not request.user.has_session:
            return request
        body = request.body if request.method in READ_METHODS else self._check_xsrf_field(request.body)
        return request._replace(body=body, xsrf_field=self.xsrf_form_html())

    def _check_xsrf_field(self, body: bytes) -> bytes:
        """Return a form without its token, or raise HttpError. Tornado does not parse a streamed body."""
        if field := _XSRF_FIELD.search(body):
            self.request.arguments |= parse_qs_bytes(field[1])
        try:
            self.check_xsrf_cookie()
        except HTTPError:
            reason = "the form has expired, or the browser blocks cookies"
            if self._route and self._route.path == LOGIN_PATH:
                raise HttpError(UNAUTHORIZED, reason) from None
            raise HttpError(
                policy.FORBIDDEN, f"{reason}; nothing was changed, so reload the page and try again"
            ) from None
        return body[: field.start()] + body[field.end() :] if field else body

    async def _log_in(self) -> None:
        user, password = self._login_fields.get("user", "").strip(), self._login_fields.get("password", "")
        async with self._connection.hold_slot(self.application.logins):
            session = await self._gate.start_session(user, password, self._connection.peer)
        self.set_cookie(self._gate.session_cookie_name, session, max_age=SESSION_LIFETIME_S)

    def _get_target(self) -> str:
        """Return the console path to open after the login. It never leads to another site."""
        if self._is_session_form:
            target = self._login_fields.get("target", "")
        else:
            target = re.sub(rf"^{re.escape(self.application.path_prefix)}(?=[/?]|$)", "", self.request.uri or "")
        return target if _LOCAL_TARGET.fullmatch(target) else "/"

    def _render_error(self, error: HttpError) -> HttpResponse:
        if error.status != UNAUTHORIZED:
            return super()._render_error(error)
        if self._session and not self._is_session_form:
            self.clear_cookie(self._gate.session_cookie_name)
        headers = self.request.headers
        # Java's HTTP client also accepts HTML by default, and waits for the Basic challenge.
        is_browser = headers.get("User-Agent", "").startswith("Mozilla/") and "text/html" in headers.get("Accept", "")
        if not (is_browser and self._gate.accepts_passwords()):
            return super()._render_error(error)
        message = f"{str(error).capitalize()}." if self._session or self._is_session_form else ""
        if self.request.method == "POST" and not self._is_session_form:
            message = "Your session has ended, so nothing was changed."
        values = {
            "action": self.application.path_prefix + LOGIN_PATH,
            "message": message,
            "target": self._get_target(),
            "user": self._login_fields.get("user", ""),
        }
        page = _PAGE.substitute(
            {name: html.escape(value) for name, value in values.items()},
            style=_STYLE,
            icon=_ICON,
            xsrf_field=self.xsrf_form_html(),
        )
        # A browser shows the body of a response whose challenge it does not know.
        return HttpResponse(UNAUTHORIZED, HTML_CONTENT_TYPE, page.encode(), _CONTENT_SECURITY_POLICY, challenge="Form")

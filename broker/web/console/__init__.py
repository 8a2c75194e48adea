"""The console: reads broker state and renders it as HTML or JSON."""

ASSET_CONTENT_TYPES = {
    "/style.css": "text/css; charset=utf-8",
    "/live.js": "text/javascript; charset=utf-8",
    "/icon.svg": "image/svg+xml",
}
"""The files in `assets/`, by path."""

"""The console: reads broker state and renders it as HTML or JSON."""

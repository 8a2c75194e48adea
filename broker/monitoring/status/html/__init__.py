"""Pure functions that render the status model as HTML."""

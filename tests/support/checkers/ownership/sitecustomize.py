"""Enables the ownership check in the Python processes that a test starts. `tests/conftest.py` sets PYTHONPATH."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

import thread_ownership

thread_ownership.install()

# Run the `sitecustomize` module that this one hides, if there is one.
if spec := PathFinder.find_spec(__name__, [path for path in sys.path if path != os.path.dirname(__file__)]):
    spec.loader.exec_module(module_from_spec(spec))

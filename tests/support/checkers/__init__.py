"""Oracles that decide whether a broker, or its documentation, is correct."""

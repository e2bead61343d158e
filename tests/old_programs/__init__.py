"""Checks that a program that follows the user documentation of the last release still works."""

"""Validation rules that involve several fields of an inventory, one module per subject.

Each rule lists the paths that it reads, and is skipped if one of them is invalid, so that one mistake produces one
error. The order of the rules does not matter: errors are sorted by their line.
"""

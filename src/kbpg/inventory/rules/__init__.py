"""Validation rules that involve several fields of an inventory, one module per subject.

Each rule lists the paths that it reads, and is skipped if one of them is invalid, so that one mistake produces one
error. List a new module in `run.py`.
"""

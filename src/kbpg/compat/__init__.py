"""What is needed only because of earlier releases. Each module names those that need it.

The releases, oldest first: 76ffc42, 1d8b9d5, 60160ab, 98a6183b, bced4ff0.
"""

#!/bin/sh
# Removes the given directories.
# Files first, so that failing to remove one is an error; then directories, where a mount point may remain. Other file
# systems are not entered.
set -e
for directory; do
  [ -d "$directory" ] && [ ! -L "$directory" ] || continue
  find "$directory" -xdev -mindepth 1 ! -type d -delete
  find "$directory" -xdev -depth -type d -exec rmdir {} + 2>/dev/null || true
done

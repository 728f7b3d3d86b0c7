"""The containers and files that step 08 installs."""

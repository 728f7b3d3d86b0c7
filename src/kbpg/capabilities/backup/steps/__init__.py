"""The containers and files that step 07 installs."""

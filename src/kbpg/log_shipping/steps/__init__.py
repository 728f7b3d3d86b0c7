"""The container and the files that step 10 installs."""

"""The command line: options, prompts and output."""

"""The one definition of a healthy cluster: `queries` are read into a `state`, in which `rules` find problems."""

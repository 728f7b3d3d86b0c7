"""`kbpg drill workloads`: ordinary heavy work on a healthy cluster, which must not disconnect any client."""

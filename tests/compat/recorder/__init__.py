"""Records the fixtures of a release. Each `level_N` module fills a cluster with what that feature level can store."""

//! The control nodes and the cluster's settings.

routes! {}

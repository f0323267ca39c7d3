//! Workers that wait for admission.

routes! {}

//! Types and an async client for the HTTP API of Longshore.

//! Topics, from the command line and from apps.

mod app_socket;
mod chat;
mod defaults;
mod faults;
mod full_disk;
mod history;
mod outbox;

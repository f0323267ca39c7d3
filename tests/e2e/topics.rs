//! Topics, from the command line and from apps.

mod app_socket;
mod chat;
mod chat_page;
mod faults;
mod full_disk;
mod operator;
mod outbox;

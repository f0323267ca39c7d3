//! Topics, from the command line and from apps.

mod app_socket;
mod chat;
mod chat_page;
mod faults;
mod operator;

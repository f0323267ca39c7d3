//! Topics, from the command line and from apps.

mod operator;

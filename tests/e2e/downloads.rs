//! Archives reach a worker despite full disks, restarts and damage; so does a runtime that starts late.

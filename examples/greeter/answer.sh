#!/bin/sh
# Handles `longshore request NODE greeter NAME`: reads the name from stdin and writes the response to stdout.
echo "hello $(cat), this is $LONGSHORE_NODE"

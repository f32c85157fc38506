#!/bin/sh -e
# A client for TestClientsResumeInAGroup.
seq "$3" $(($3 + 99)) | sed 's/.*/&:&/' | kcat -P -b "$1" -t "$2" -K:
exec kcat -b "$1" -X auto.offset.reset=earliest -e -G "$2" "$2"

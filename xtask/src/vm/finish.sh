#!/bin/sh
# The last that the machine does: it says how many tests it was to run.
echo "done $(wc -l </run/tests)" >"$report"
# Without a sync, which makes it a power cut for the disk.
reboot -n -f

#!/bin/sh
# The last that the machine does: it says how many tests it was to run.
echo "done $(wc -l </run/tests)" >"$report"
reboot -f

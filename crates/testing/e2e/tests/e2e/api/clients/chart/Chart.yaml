apiVersion: v2
name: page
description: A page, with hooks before and after
version: 1.0.0

apiVersion: v2
name: guestbook
description: A web front end, PostgreSQL on a persistent volume, and scheduled database dumps
version: 0.1.0

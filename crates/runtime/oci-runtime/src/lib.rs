//! Starts the processes of containers, with libcontainer.

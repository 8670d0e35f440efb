//! What both plugins do on their socket.

# What real programs print, as user 1000 on Debian 12, in namespaces that have each fault. Small programs in each language make
# one call of their standard library; `ran` is that call or the setting. The causes are those of the set-up, and model-labelled.
#
#   /srv/data belongs to root, /var/cache is read-only, /srv/scratch is full, and /srv/app/settings.json is a directory.
#   Port 8080 is taken. `db` is 10.43.0.20, where nothing listens on 5433, and `databse` does not resolve.
- cause: denied
  program: Python 3.11
  ran: "write /srv/data/out"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 4, in <module>
        with open(arg, "w") as file: file.write("x" * 99999)
             ^^^^^^^^^^^^^^
    PermissionError: [Errno 13] Permission denied: '/srv/data/out'
- cause: denied
  program: Node.js 20
  ran: "write /srv/data/out"
  log: |2
    node:fs:2380
        return binding.writeFileUtf8(
                       ^

    Error: EACCES: permission denied, open '/srv/data/out'
        at Object.writeFileSync (node:fs:2380:20)
        at Object.<anonymous> (/srv/bin/app.js:3:23)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49 {
      errno: -13,
      code: 'EACCES',
      syscall: 'open',
      path: '/srv/data/out'
    }

    Node.js v20.20.2
- cause: denied
  program: Java 17
  ran: "write /srv/data/out"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.io.FileNotFoundException: /srv/data/out (Permission denied)
    	at java.base/java.io.FileOutputStream.open0(Native Method)
    	at java.base/java.io.FileOutputStream.open(FileOutputStream.java:293)
    	at java.base/java.io.FileOutputStream.<init>(FileOutputStream.java:235)
    	at java.base/java.io.FileOutputStream.<init>(FileOutputStream.java:123)
    	at App.work(App.java:5)
    	... 1 more
- cause: denied
  program: Go 1.26
  ran: "write /srv/data/out"
  log: |2
    2027/01/05 08:00:42 open /srv/data/out: permission denied
- cause: denied
  program: Ruby 4.0
  ran: "write /srv/data/out"
  log: |2
    /srv/bin/app.rb:3:in 'IO.write': Permission denied @ rb_sysopen - /srv/data/out (Errno::EACCES)
    	from /srv/bin/app.rb:3:in '<main>'
- cause: denied
  program: Rust 1.95
  ran: "write /srv/data/out"
  log: |2
    thread 'main' (77) panicked at main.rs:3:42:
    /srv/data/out: Os { code: 13, kind: PermissionDenied, message: "Permission denied" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: read-only root
  program: Python 3.11
  ran: "write /var/cache/state"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 4, in <module>
        with open(arg, "w") as file: file.write("x" * 99999)
             ^^^^^^^^^^^^^^
    OSError: [Errno 30] Read-only file system: '/var/cache/state'
- cause: read-only root
  program: Node.js 20
  ran: "write /var/cache/state"
  log: |2
    node:fs:2380
        return binding.writeFileUtf8(
                       ^

    Error: EROFS: read-only file system, open '/var/cache/state'
        at Object.writeFileSync (node:fs:2380:20)
        at Object.<anonymous> (/srv/bin/app.js:3:23)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49 {
      errno: -30,
      code: 'EROFS',
      syscall: 'open',
      path: '/var/cache/state'
    }

    Node.js v20.20.2
- cause: read-only root
  program: Java 17
  ran: "write /var/cache/state"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.io.FileNotFoundException: /var/cache/state (Read-only file system)
    	at java.base/java.io.FileOutputStream.open0(Native Method)
    	at java.base/java.io.FileOutputStream.open(FileOutputStream.java:293)
    	at java.base/java.io.FileOutputStream.<init>(FileOutputStream.java:235)
    	at java.base/java.io.FileOutputStream.<init>(FileOutputStream.java:123)
    	at App.work(App.java:5)
    	... 1 more
- cause: read-only root
  program: Go 1.26
  ran: "write /var/cache/state"
  log: |2
    2027/01/05 08:00:42 open /var/cache/state: read-only file system
- cause: read-only root
  program: Ruby 4.0
  ran: "write /var/cache/state"
  log: |2
    /srv/bin/app.rb:3:in 'IO.write': Read-only file system @ rb_sysopen - /var/cache/state (Errno::EROFS)
    	from /srv/bin/app.rb:3:in '<main>'
- cause: read-only root
  program: Rust 1.95
  ran: "write /var/cache/state"
  log: |2
    thread 'main' (135) panicked at main.rs:3:42:
    /var/cache/state: Os { code: 30, kind: ReadOnlyFilesystem, message: "Read-only file system" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: missing file
  program: Python 3.11
  ran: "read /srv/config/app.yaml"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 5, in <module>
        if op == "read": open(arg).read()
                         ^^^^^^^^^
    FileNotFoundError: [Errno 2] No such file or directory: '/srv/config/app.yaml'
- cause: missing file
  program: Node.js 20
  ran: "read /srv/config/app.yaml"
  log: |2
    node:fs:573
      return binding.open(
                     ^

    Error: ENOENT: no such file or directory, open '/srv/config/app.yaml'
        at Object.openSync (node:fs:573:18)
        at Object.readFileSync (node:fs:452:35)
        at Object.<anonymous> (/srv/bin/app.js:4:22)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49 {
      errno: -2,
      code: 'ENOENT',
      syscall: 'open',
      path: '/srv/config/app.yaml'
    }

    Node.js v20.20.2
- cause: missing file
  program: Java 17
  ran: "read /srv/config/app.yaml"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.io.FileNotFoundException: /srv/config/app.yaml (No such file or directory)
    	at java.base/java.io.FileInputStream.open0(Native Method)
    	at java.base/java.io.FileInputStream.open(FileInputStream.java:216)
    	at java.base/java.io.FileInputStream.<init>(FileInputStream.java:157)
    	at java.base/java.io.FileInputStream.<init>(FileInputStream.java:111)
    	at App.work(App.java:6)
    	... 1 more
- cause: missing file
  program: Go 1.26
  ran: "read /srv/config/app.yaml"
  log: |2
    2027/01/05 08:00:42 open /srv/config/app.yaml: no such file or directory
- cause: missing file
  program: Ruby 4.0
  ran: "read /srv/config/app.yaml"
  log: |2
    /srv/bin/app.rb:4:in 'IO.read': No such file or directory @ rb_sysopen - /srv/config/app.yaml (Errno::ENOENT)
    	from /srv/bin/app.rb:4:in '<main>'
- cause: missing file
  program: Rust 1.95
  ran: "read /srv/config/app.yaml"
  log: |2
    thread 'main' (193) panicked at main.rs:4:31:
    /srv/config/app.yaml: Os { code: 2, kind: NotFound, message: "No such file or directory" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: directory
  program: Python 3.11
  ran: "read /srv/app/settings.json"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 5, in <module>
        if op == "read": open(arg).read()
                         ^^^^^^^^^
    IsADirectoryError: [Errno 21] Is a directory: '/srv/app/settings.json'
- cause: directory
  program: Node.js 20
  ran: "read /srv/app/settings.json"
  log: |2
    node:fs:750
      return binding.read(fd, buffer, offset, length, position);
                     ^

    Error: EISDIR: illegal operation on a directory, read
        at Object.readSync (node:fs:750:18)
        at tryReadSync (node:fs:424:20)
        at Object.readFileSync (node:fs:478:19)
        at Object.<anonymous> (/srv/bin/app.js:4:22)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49 {
      errno: -21,
      code: 'EISDIR',
      syscall: 'read'
    }

    Node.js v20.20.2
- cause: directory
  program: Java 17
  ran: "read /srv/app/settings.json"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.io.FileNotFoundException: /srv/app/settings.json (Is a directory)
    	at java.base/java.io.FileInputStream.open0(Native Method)
    	at java.base/java.io.FileInputStream.open(FileInputStream.java:216)
    	at java.base/java.io.FileInputStream.<init>(FileInputStream.java:157)
    	at java.base/java.io.FileInputStream.<init>(FileInputStream.java:111)
    	at App.work(App.java:6)
    	... 1 more
- cause: directory
  program: Go 1.26
  ran: "read /srv/app/settings.json"
  log: |2
    2027/01/05 08:00:43 read /srv/app/settings.json: is a directory
- cause: directory
  program: Ruby 4.0
  ran: "read /srv/app/settings.json"
  log: |2
    /srv/bin/app.rb:4:in 'IO.read': Is a directory @ io_fread - /srv/app/settings.json (Errno::EISDIR)
    	from /srv/bin/app.rb:4:in '<main>'
- cause: directory
  program: Rust 1.95
  ran: "read /srv/app/settings.json"
  log: |2
    thread 'main' (251) panicked at main.rs:4:31:
    /srv/app/settings.json: Os { code: 21, kind: IsADirectory, message: "Is a directory" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: full volume
  program: Python 3.11
  ran: "write /srv/scratch/big"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 4, in <module>
        with open(arg, "w") as file: file.write("x" * 99999)
                                     ^^^^^^^^^^^^^^^^^^^^^^^
    OSError: [Errno 28] No space left on device
- cause: full volume
  program: Node.js 20
  ran: "write /srv/scratch/big"
  log: |2
    node:fs:2380
        return binding.writeFileUtf8(
                       ^

    Error: ENOSPC: no space left on device, write
        at Object.writeFileSync (node:fs:2380:20)
        at Object.<anonymous> (/srv/bin/app.js:3:23)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49 {
      errno: -28,
      code: 'ENOSPC',
      syscall: 'write'
    }

    Node.js v20.20.2
- cause: full volume
  program: Java 17
  ran: "write /srv/scratch/big"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.io.IOException: No space left on device
    	at java.base/java.io.FileOutputStream.writeBytes(Native Method)
    	at java.base/java.io.FileOutputStream.write(FileOutputStream.java:336)
    	at App.work(App.java:5)
    	... 1 more
- cause: full volume
  program: Go 1.26
  ran: "write /srv/scratch/big"
  log: |2
    2027/01/05 08:00:43 write /srv/scratch/big: no space left on device
- cause: full volume
  program: Ruby 4.0
  ran: "write /srv/scratch/big"
  log: |2
    /srv/bin/app.rb:3:in 'IO.write': No space left on device @ rb_sys_fail_on_write - /srv/scratch/big (Errno::ENOSPC)
    	from /srv/bin/app.rb:3:in '<main>'
- cause: full volume
  program: Rust 1.95
  ran: "write /srv/scratch/big"
  log: |2
    thread 'main' (309) panicked at main.rs:3:42:
    /srv/scratch/big: Os { code: 28, kind: StorageFull, message: "No space left on device" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: low port
  program: Python 3.11
  ran: "listen 80"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 6, in <module>
        if op == "listen": socket.socket().bind(("0.0.0.0", int(arg)))
                           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
    PermissionError: [Errno 13] Permission denied
- cause: low port
  program: Node.js 20
  ran: "listen 80"
  log: |2
    node:events:502
          throw er; // Unhandled 'error' event
          ^

    Error: listen EACCES: permission denied 0.0.0.0:80
        at Server.setupListenHandle [as _listen2] (node:net:1886:21)
        at listenInCluster (node:net:1965:12)
        at Server.listen (node:net:2067:7)
        at Object.<anonymous> (/srv/bin/app.js:5:40)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49
    Emitted 'error' event on Server instance at:
        at emitErrorNT (node:net:1944:8)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      code: 'EACCES',
      errno: -13,
      syscall: 'listen',
      address: '0.0.0.0',
      port: 80
    }

    Node.js v20.20.2
- cause: low port
  program: Java 17
  ran: "listen 80"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.BindException: Permission denied
    	at java.base/sun.nio.ch.Net.bind0(Native Method)
    	at java.base/sun.nio.ch.Net.bind(Net.java:555)
    	at java.base/sun.nio.ch.Net.bind(Net.java:544)
    	at java.base/sun.nio.ch.NioSocketImpl.bind(NioSocketImpl.java:648)
    	at java.base/java.net.ServerSocket.bind(ServerSocket.java:388)
    	at java.base/java.net.ServerSocket.<init>(ServerSocket.java:274)
    	at java.base/java.net.ServerSocket.<init>(ServerSocket.java:167)
    	at App.work(App.java:9)
    	... 1 more
- cause: low port
  program: Go 1.26
  ran: "listen 80"
  log: |2
    2027/01/05 08:00:43 listen tcp :80: bind: permission denied
- cause: low port
  program: Ruby 4.0
  ran: "listen 80"
  log: |2
    /srv/bin/app.rb:5:in 'TCPServer#initialize': Permission denied - bind(2) for "0.0.0.0" port 80 (Errno::EACCES)
    	from /srv/bin/app.rb:5:in 'IO.new'
    	from /srv/bin/app.rb:5:in '<main>'
- cause: low port
  program: Rust 1.95
  ran: "listen 80"
  log: |2
    thread 'main' (366) panicked at main.rs:5:68:
    called `Result::unwrap()` on an `Err` value: Os { code: 13, kind: PermissionDenied, message: "Permission denied" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: port in use
  program: Python 3.11
  ran: "listen 8080"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 6, in <module>
        if op == "listen": socket.socket().bind(("0.0.0.0", int(arg)))
                           ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
    OSError: [Errno 98] Address already in use
- cause: port in use
  program: Node.js 20
  ran: "listen 8080"
  log: |2
    node:events:502
          throw er; // Unhandled 'error' event
          ^

    Error: listen EADDRINUSE: address already in use :::8080
        at Server.setupListenHandle [as _listen2] (node:net:1908:16)
        at listenInCluster (node:net:1965:12)
        at Server.listen (node:net:2067:7)
        at Object.<anonymous> (/srv/bin/app.js:5:40)
        at Module._compile (node:internal/modules/cjs/loader:1521:14)
        at Module._extensions..js (node:internal/modules/cjs/loader:1623:10)
        at Module.load (node:internal/modules/cjs/loader:1266:32)
        at Module._load (node:internal/modules/cjs/loader:1091:12)
        at Function.executeUserEntryPoint [as runMain] (node:internal/modules/run_main:164:12)
        at node:internal/main/run_main_module:28:49
    Emitted 'error' event on Server instance at:
        at emitErrorNT (node:net:1944:8)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      code: 'EADDRINUSE',
      errno: -98,
      syscall: 'listen',
      address: '::',
      port: 8080
    }

    Node.js v20.20.2
- cause: port in use
  program: Java 17
  ran: "listen 8080"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.BindException: Address already in use
    	at java.base/sun.nio.ch.Net.bind0(Native Method)
    	at java.base/sun.nio.ch.Net.bind(Net.java:555)
    	at java.base/sun.nio.ch.Net.bind(Net.java:544)
    	at java.base/sun.nio.ch.NioSocketImpl.bind(NioSocketImpl.java:648)
    	at java.base/java.net.ServerSocket.bind(ServerSocket.java:388)
    	at java.base/java.net.ServerSocket.<init>(ServerSocket.java:274)
    	at java.base/java.net.ServerSocket.<init>(ServerSocket.java:167)
    	at App.work(App.java:9)
    	... 1 more
- cause: port in use
  program: Go 1.26
  ran: "listen 8080"
  log: |2
    2027/01/05 08:00:43 listen tcp :8080: bind: address already in use
- cause: port in use
  program: Ruby 4.0
  ran: "listen 8080"
  log: |2
    /srv/bin/app.rb:5:in 'TCPServer#initialize': Address already in use - bind(2) for "0.0.0.0" port 8080 (Errno::EADDRINUSE)
    	from /srv/bin/app.rb:5:in 'IO.new'
    	from /srv/bin/app.rb:5:in '<main>'
- cause: port in use
  program: Rust 1.95
  ran: "listen 8080"
  log: |2
    thread 'main' (423) panicked at main.rs:5:68:
    called `Result::unwrap()` on an `Err` value: Os { code: 98, kind: AddrInUse, message: "Address already in use" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: service link
  program: Python 3.11
  ran: "number API_PORT"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 7, in <module>
        if op == "number": int(os.environ[arg])
                           ^^^^^^^^^^^^^^^^^^^^
    ValueError: invalid literal for int() with base 10: 'tcp://10.43.0.7:80'
- cause: service link
  program: Node.js 20
  ran: "number API_PORT"
  log: |2
    node:internal/errors:541
          throw error;
          ^

    RangeError [ERR_SOCKET_BAD_PORT]: Port should be >= 0 and < 65536. Received type string ('tcp://10.43.0.7:80').
        at lookupAndConnect (node:net:1302:5)
        at Socket.connect (node:net:1259:5)
        at Object.connect (node:net:242:17)
        at Socket.<anonymous> (/srv/bin/app.js:6:79)
        at Socket.emit (node:events:524:28)
        at emitErrorNT (node:internal/streams/destroy:169:8)
        at emitErrorCloseNT (node:internal/streams/destroy:128:3)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      code: 'ERR_SOCKET_BAD_PORT'
    }

    Node.js v20.20.2
- cause: service link
  program: Java 17
  ran: "number API_PORT"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.lang.NumberFormatException: For input string: "tcp://10.43.0.7:80"
    	at java.base/java.lang.NumberFormatException.forInputString(NumberFormatException.java:67)
    	at java.base/java.lang.Integer.parseInt(Integer.java:668)
    	at java.base/java.lang.Integer.parseInt(Integer.java:786)
    	at App.work(App.java:10)
    	... 1 more
- cause: service link
  program: Go 1.26
  ran: "number API_PORT"
  log: |2
    2027/01/05 08:00:43 strconv.Atoi: parsing "tcp://10.43.0.7:80": invalid syntax
- cause: service link
  program: Ruby 4.0
  ran: "number API_PORT"
  log: |2
    /srv/bin/app.rb:6:in 'Kernel#Integer': invalid value for Integer(): "tcp://10.43.0.7:80" (ArgumentError)

    Integer(ENV.fetch(arg)) if op == "number"
            ^^^^^^^^^^^^^^
    	from /srv/bin/app.rb:6:in '<main>'
- cause: service link
  program: Rust 1.95
  ran: "number API_PORT"
  log: |2
    thread 'main' (481) panicked at main.rs:6:63:
    tcp://10.43.0.7:80: ParseIntError { kind: InvalidDigit }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: unknown host
  program: Python 3.11
  ran: "connect databse 5432"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 8, in <module>
        if op == "connect": socket.create_connection((arg, int(sys.argv[3])))
                            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3.11/socket.py", line 827, in create_connection
        for res in getaddrinfo(host, port, 0, SOCK_STREAM):
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3.11/socket.py", line 962, in getaddrinfo
        for res in _socket.getaddrinfo(host, port, family, type, proto, flags):
                   ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
    socket.gaierror: [Errno -2] Name or service not known
- cause: unknown host
  program: Node.js 20
  ran: "connect databse 5432"
  log: |2
    node:events:502
          throw er; // Unhandled 'error' event
          ^

    Error: getaddrinfo ENOTFOUND databse
        at GetAddrInfoReqWrap.onlookupall [as oncomplete] (node:dns:122:26)
    Emitted 'error' event on Socket instance at:
        at emitErrorNT (node:internal/streams/destroy:169:8)
        at emitErrorCloseNT (node:internal/streams/destroy:128:3)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      errno: -3008,
      code: 'ENOTFOUND',
      syscall: 'getaddrinfo',
      hostname: 'databse'
    }

    Node.js v20.20.2
- cause: unknown host
  program: Java 17
  ran: "connect databse 5432"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.UnknownHostException: databse
    	at java.base/sun.nio.ch.NioSocketImpl.connect(NioSocketImpl.java:572)
    	at java.base/java.net.SocksSocketImpl.connect(SocksSocketImpl.java:327)
    	at java.base/java.net.Socket.connect(Socket.java:633)
    	at java.base/java.net.Socket.connect(Socket.java:583)
    	at java.base/java.net.Socket.<init>(Socket.java:507)
    	at java.base/java.net.Socket.<init>(Socket.java:287)
    	at App.work(App.java:11)
    	... 1 more
- cause: unknown host
  program: Go 1.26
  ran: "connect databse 5432"
  log: |2
    2027/01/05 08:00:44 dial tcp: lookup databse on 10.43.0.10:53: no such host
- cause: unknown host
  program: Ruby 4.0
  ran: "connect databse 5432"
  log: |2
    /srv/bin/app.rb:7:in 'TCPSocket#initialize': getaddrinfo(3): Name or service not known (Socket::ResolutionError)
    	from /srv/bin/app.rb:7:in 'IO.new'
    	from /srv/bin/app.rb:7:in '<main>'
- cause: unknown host
  program: Rust 1.95
  ran: "connect databse 5432"
  log: |2
    thread 'main' (545) panicked at main.rs:7:68:
    databse:5432: Custom { kind: Uncategorized, error: "failed to lookup address information: Name or service not known" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: wrong port
  program: Python 3.11
  ran: "connect db 5433"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 8, in <module>
        if op == "connect": socket.create_connection((arg, int(sys.argv[3])))
                            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3.11/socket.py", line 851, in create_connection
        raise exceptions[0]
      File "/usr/lib/python3.11/socket.py", line 836, in create_connection
        sock.connect(sa)
    ConnectionRefusedError: [Errno 111] Connection refused
- cause: wrong port
  program: Node.js 20
  ran: "connect db 5433"
  log: |2
    node:events:502
          throw er; // Unhandled 'error' event
          ^

    Error: connect ECONNREFUSED 10.43.0.20:5433
        at TCPConnectWrap.afterConnect [as oncomplete] (node:net:1611:16)
    Emitted 'error' event on Socket instance at:
        at emitErrorNT (node:internal/streams/destroy:169:8)
        at emitErrorCloseNT (node:internal/streams/destroy:128:3)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      errno: -111,
      code: 'ECONNREFUSED',
      syscall: 'connect',
      address: '10.43.0.20',
      port: 5433
    }

    Node.js v20.20.2
- cause: wrong port
  program: Java 17
  ran: "connect db 5433"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.ConnectException: Connection refused
    	at java.base/sun.nio.ch.Net.connect0(Native Method)
    	at java.base/sun.nio.ch.Net.connect(Net.java:579)
    	at java.base/sun.nio.ch.Net.connect(Net.java:568)
    	at java.base/sun.nio.ch.NioSocketImpl.connect(NioSocketImpl.java:593)
    	at java.base/java.net.SocksSocketImpl.connect(SocksSocketImpl.java:327)
    	at java.base/java.net.Socket.connect(Socket.java:633)
    	at java.base/java.net.Socket.connect(Socket.java:583)
    	at java.base/java.net.Socket.<init>(Socket.java:507)
    	at java.base/java.net.Socket.<init>(Socket.java:287)
    	at App.work(App.java:11)
    	... 1 more
- cause: wrong port
  program: Go 1.26
  ran: "connect db 5433"
  log: |2
    2027/01/05 08:00:44 dial tcp 10.43.0.20:5433: connect: connection refused
- cause: wrong port
  program: Ruby 4.0
  ran: "connect db 5433"
  log: |2
    /srv/bin/app.rb:7:in 'TCPSocket#initialize': Connection refused - connect(2) for "db" port 5433 (Errno::ECONNREFUSED)
    	from /srv/bin/app.rb:7:in 'IO.new'
    	from /srv/bin/app.rb:7:in '<main>'
- cause: wrong port
  program: Rust 1.95
  ran: "connect db 5433"
  log: |2
    thread 'main' (608) panicked at main.rs:7:68:
    db:5433: Os { code: 111, kind: ConnectionRefused, message: "Connection refused" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: localhost
  program: Python 3.11
  ran: "connect localhost 6379"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 8, in <module>
        if op == "connect": socket.create_connection((arg, int(sys.argv[3])))
                            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3.11/socket.py", line 851, in create_connection
        raise exceptions[0]
      File "/usr/lib/python3.11/socket.py", line 836, in create_connection
        sock.connect(sa)
    ConnectionRefusedError: [Errno 111] Connection refused
- cause: localhost
  program: Node.js 20
  ran: "connect localhost 6379"
  log: |2
    node:events:502
          throw er; // Unhandled 'error' event
          ^

    Error: connect ECONNREFUSED 127.0.0.1:6379
        at TCPConnectWrap.afterConnect [as oncomplete] (node:net:1611:16)
    Emitted 'error' event on Socket instance at:
        at emitErrorNT (node:internal/streams/destroy:169:8)
        at emitErrorCloseNT (node:internal/streams/destroy:128:3)
        at process.processTicksAndRejections (node:internal/process/task_queues:82:21) {
      errno: -111,
      code: 'ECONNREFUSED',
      syscall: 'connect',
      address: '127.0.0.1',
      port: 6379
    }

    Node.js v20.20.2
- cause: localhost
  program: Java 17
  ran: "connect localhost 6379"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.ConnectException: Connection refused
    	at java.base/sun.nio.ch.Net.connect0(Native Method)
    	at java.base/sun.nio.ch.Net.connect(Net.java:579)
    	at java.base/sun.nio.ch.Net.connect(Net.java:568)
    	at java.base/sun.nio.ch.NioSocketImpl.connect(NioSocketImpl.java:593)
    	at java.base/java.net.SocksSocketImpl.connect(SocksSocketImpl.java:327)
    	at java.base/java.net.Socket.connect(Socket.java:633)
    	at java.base/java.net.Socket.connect(Socket.java:583)
    	at java.base/java.net.Socket.<init>(Socket.java:507)
    	at java.base/java.net.Socket.<init>(Socket.java:287)
    	at App.work(App.java:11)
    	... 1 more
- cause: localhost
  program: Go 1.26
  ran: "connect localhost 6379"
  log: |2
    2027/01/05 08:00:44 dial tcp 127.0.0.1:6379: connect: connection refused
- cause: localhost
  program: Ruby 4.0
  ran: "connect localhost 6379"
  log: |2
    /srv/bin/app.rb:7:in 'TCPSocket#initialize': Connection refused - connect(2) for "localhost" port 6379 (Errno::ECONNREFUSED)
    	from /srv/bin/app.rb:7:in 'IO.new'
    	from /srv/bin/app.rb:7:in '<main>'
- cause: localhost
  program: Rust 1.95
  ran: "connect localhost 6379"
  log: |2
    thread 'main' (671) panicked at main.rs:7:68:
    localhost:6379: Os { code: 111, kind: ConnectionRefused, message: "Connection refused" }
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: unset variable
  program: Python 3.11
  ran: "number DB_POOL"
  log: |2
    Traceback (most recent call last):
      File "/srv/bin/app.py", line 7, in <module>
        if op == "number": int(os.environ[arg])
                               ~~~~~~~~~~^^^^^
      File "<frozen os>", line 679, in __getitem__
    KeyError: 'DB_POOL'
- cause: unset variable
  program: Ruby 4.0
  ran: "number DB_POOL"
  log: |2
    /srv/bin/app.rb:6:in 'fetch': key not found: "DB_POOL" (KeyError)
    	from /srv/bin/app.rb:6:in '<main>'
- cause: unset variable
  program: Rust 1.95
  ran: "number DB_POOL"
  log: |2
    thread 'main' (687) panicked at main.rs:6:35:
    DB_POOL: NotPresent
    note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
- cause: unset variable
  program: dash
  ran: "set -u"
  log: |2
    sh: 1: DB_POOL: parameter not set
- cause: unset variable
  program: bash
  ran: "set -u"
  log: |2
    bash: line 1: DB_POOL: unbound variable
- cause: denied
  program: Java 17
  ran: "nio /srv/data/out"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.nio.file.AccessDeniedException: /srv/data/out
    	at java.base/sun.nio.fs.UnixException.translateToIOException(UnixException.java:90)
    	at java.base/sun.nio.fs.UnixException.rethrowAsIOException(UnixException.java:106)
    	at java.base/sun.nio.fs.UnixException.rethrowAsIOException(UnixException.java:111)
    	at java.base/sun.nio.fs.UnixFileSystemProvider.newByteChannel(UnixFileSystemProvider.java:218)
    	at java.base/java.nio.file.spi.FileSystemProvider.newOutputStream(FileSystemProvider.java:484)
    	at java.base/java.nio.file.Files.newOutputStream(Files.java:228)
    	at java.base/java.nio.file.Files.write(Files.java:3512)
    	at java.base/java.nio.file.Files.writeString(Files.java:3734)
    	at java.base/java.nio.file.Files.writeString(Files.java:3674)
    	at App.work(App.java:7)
    	... 1 more
- cause: missing file
  program: Java 17
  ran: "nio /srv/config/app.yaml"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.nio.file.NoSuchFileException: /srv/config/app.yaml
    	at java.base/sun.nio.fs.UnixException.translateToIOException(UnixException.java:92)
    	at java.base/sun.nio.fs.UnixException.rethrowAsIOException(UnixException.java:106)
    	at java.base/sun.nio.fs.UnixException.rethrowAsIOException(UnixException.java:111)
    	at java.base/sun.nio.fs.UnixFileSystemProvider.newByteChannel(UnixFileSystemProvider.java:218)
    	at java.base/java.nio.file.Files.newByteChannel(Files.java:380)
    	at java.base/java.nio.file.Files.newByteChannel(Files.java:432)
    	at java.base/java.nio.file.Files.readAllBytes(Files.java:3288)
    	at java.base/java.nio.file.Files.readString(Files.java:3366)
    	at java.base/java.nio.file.Files.readString(Files.java:3325)
    	at App.work(App.java:8)
    	... 1 more
- cause: wrong port
  program: Java 17
  ran: "HttpClient"
  log: |2
    Exception in thread "main" java.lang.IllegalStateException: Failed to start the application
    	at App.main(App.java:17)
    Caused by: java.net.ConnectException
    	at java.net.http/jdk.internal.net.http.HttpClientImpl.send(HttpClientImpl.java:574)
    	at java.net.http/jdk.internal.net.http.HttpClientFacade.send(HttpClientFacade.java:123)
    	at App.work(App.java:12)
    	... 1 more
    Caused by: java.net.ConnectException
    	at java.net.http/jdk.internal.net.http.common.Utils.toConnectException(Utils.java:1083)
    	at java.net.http/jdk.internal.net.http.PlainHttpConnection.connectAsync(PlainHttpConnection.java:198)
    	at java.net.http/jdk.internal.net.http.PlainHttpConnection.checkRetryConnect(PlainHttpConnection.java:230)
    	at java.net.http/jdk.internal.net.http.PlainHttpConnection.lambda$connectAsync$1(PlainHttpConnection.java:206)
    	at java.base/java.util.concurrent.CompletableFuture.uniHandle(CompletableFuture.java:934)
    	at java.base/java.util.concurrent.CompletableFuture$UniHandle.tryFire(CompletableFuture.java:911)
    	at java.base/java.util.concurrent.CompletableFuture.postComplete(CompletableFuture.java:510)
    	at java.base/java.util.concurrent.CompletableFuture$AsyncSupply.run(CompletableFuture.java:1773)
    	at java.base/java.util.concurrent.ThreadPoolExecutor.runWorker(ThreadPoolExecutor.java:1136)
    	at java.base/java.util.concurrent.ThreadPoolExecutor$Worker.run(ThreadPoolExecutor.java:635)
    	at java.base/java.lang.Thread.run(Thread.java:840)
    Caused by: java.nio.channels.ClosedChannelException
    	at java.base/sun.nio.ch.SocketChannelImpl.ensureOpen(SocketChannelImpl.java:195)
    	at java.base/sun.nio.ch.SocketChannelImpl.beginConnect(SocketChannelImpl.java:760)
    	at java.base/sun.nio.ch.SocketChannelImpl.connect(SocketChannelImpl.java:848)
    	at java.net.http/jdk.internal.net.http.PlainHttpConnection.lambda$connectAsync$0(PlainHttpConnection.java:183)
    	at java.base/java.security.AccessController.doPrivileged(AccessController.java:569)
    	at java.net.http/jdk.internal.net.http.PlainHttpConnection.connectAsync(PlainHttpConnection.java:185)
    	... 9 more
- cause: wrong port
  program: Node.js 20
  ran: "fetch"
  log: |2
    node:internal/deps/undici/undici:14976
          Error.captureStackTrace(err);
                ^

    TypeError: fetch failed
        at node:internal/deps/undici/undici:14976:13
        at process.processTicksAndRejections (node:internal/process/task_queues:95:5) {
      [cause]: Error: connect ECONNREFUSED 10.43.0.20:5433
          at TCPConnectWrap.afterConnect [as oncomplete] (node:net:1611:16) {
        errno: -111,
        code: 'ECONNREFUSED',
        syscall: 'connect',
        address: '10.43.0.20',
        port: 5433
      }
    }

    Node.js v20.20.2
- cause: wrong port
  program: Python 3.11
  ran: "requests"
  log: |2
      File "/usr/lib/python3/dist-packages/requests/api.py", line 71, in request
        return session.request(method=method, url=url, **kwargs)
               ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/sessions.py", line 651, in request
        resp = self.send(prep, **send_kwargs)
               ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/sessions.py", line 784, in send
        r = adapter.send(request, **kwargs)
            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/adapters.py", line 729, in send
        raise ConnectionError(e, request=request)
    requests.exceptions.ConnectionError: HTTPConnectionPool(host='db', port=5433): Max retries exceeded with url: / (Caused by NewConnectionError("HTTPConnection(host='db', port=5433): Failed to establish a new connection: [Errno 111] Connection refused"))
- cause: wrong port
  program: Go 1.26
  ran: "http.Get"
  log: |2
    2027/01/05 08:00:46 Get "http://db:5433/": dial tcp 10.43.0.20:5433: connect: connection refused
- cause: wrong port
  program: curl
  ran: "http://db:5433/"
  log: |2
    curl: (7) Failed to connect to db port 5433 after 0 ms: Couldn't connect to server
- cause: unknown host
  program: Node.js 20
  ran: "fetch"
  log: |2
    node:internal/deps/undici/undici:14976
          Error.captureStackTrace(err);
                ^

    TypeError: fetch failed
        at node:internal/deps/undici/undici:14976:13
        at process.processTicksAndRejections (node:internal/process/task_queues:95:5) {
      [cause]: Error: getaddrinfo ENOTFOUND databse
          at GetAddrInfoReqWrap.onlookupall [as oncomplete] (node:dns:122:26) {
        errno: -3008,
        code: 'ENOTFOUND',
        syscall: 'getaddrinfo',
        hostname: 'databse'
      }
    }

    Node.js v20.20.2
- cause: unknown host
  program: Python 3.11
  ran: "requests"
  log: |2
      File "/usr/lib/python3/dist-packages/requests/api.py", line 71, in request
        return session.request(method=method, url=url, **kwargs)
               ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/sessions.py", line 651, in request
        resp = self.send(prep, **send_kwargs)
               ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/sessions.py", line 784, in send
        r = adapter.send(request, **kwargs)
            ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^
      File "/usr/lib/python3/dist-packages/requests/adapters.py", line 729, in send
        raise ConnectionError(e, request=request)
    requests.exceptions.ConnectionError: HTTPConnectionPool(host='databse', port=5432): Max retries exceeded with url: / (Caused by NameResolutionError("HTTPConnection(host='databse', port=5432): Failed to resolve 'databse' ([Errno -2] Name or service not known)"))
- cause: unknown host
  program: Go 1.26
  ran: "http.Get"
  log: |2
    2027/01/05 08:00:46 Get "http://databse:5432/": dial tcp: lookup databse on 10.43.0.10:53: no such host
- cause: unknown host
  program: curl
  ran: "http://databse:5432/"
  log: |2
    curl: (6) Could not resolve host: databse
- cause: wrong port
  program: psql 15
  ran: "db 5433"
  log: |2
    psql: error: connection to server at "db" (10.43.0.20), port 5433 failed: Connection refused
    	Is the server running on that host and accepting TCP/IP connections?
- cause: wrong port
  program: redis-cli 8.8
  ran: "db 5433"
  log: |2
    Could not connect to Redis at db:5433: Connection refused
- cause: unknown host
  program: psql 15
  ran: "databse 5432"
  log: |2
    psql: error: could not translate host name "databse" to address: Name or service not known
- cause: unknown host
  program: redis-cli 8.8
  ran: "databse 5432"
  log: |2
    Could not connect to Redis at databse:5432: Name or service not known
- cause: localhost
  program: psql 15
  ran: "localhost 6379"
  log: |2
    psql: error: connection to server at "localhost" (127.0.0.1), port 6379 failed: Connection refused
    	Is the server running on that host and accepting TCP/IP connections?
- cause: localhost
  program: redis-cli 8.8
  ran: "localhost 6379"
  log: |2
    Could not connect to Redis at localhost:6379: Connection refused
- cause: low port
  program: nginx 1.22
  ran: "listen 80"
  log: |2
    2027/01/05 08:00:46 [emerg] 871#871: bind() to 0.0.0.0:80 failed (13: Permission denied)
- cause: port in use
  program: nginx 1.22
  ran: "listen 8080"
  log: |2
    2027/01/05 08:00:46 [emerg] 876#876: bind() to 0.0.0.0:8080 failed (98: Address already in use)
    2027/01/05 08:00:46 [emerg] 876#876: bind() to 0.0.0.0:8080 failed (98: Address already in use)
    2027/01/05 08:00:46 [emerg] 876#876: bind() to 0.0.0.0:8080 failed (98: Address already in use)
    2027/01/05 08:00:46 [emerg] 876#876: bind() to 0.0.0.0:8080 failed (98: Address already in use)
    2027/01/05 08:00:46 [emerg] 876#876: bind() to 0.0.0.0:8080 failed (98: Address already in use)
    2027/01/05 08:00:46 [emerg] 876#876: still could not bind()
- cause: unknown host
  program: nginx 1.22
  ran: "proxy_pass"
  log: |2
    2027/01/05 08:00:49 [emerg] 881#881: host not found in upstream "databse" in /srv/home/nginx.conf:2
- cause: read-only root
  program: nginx 1.22
  ran: "client_body_temp_path"
  log: |2
    2027/01/05 08:00:49 [emerg] 886#886: mkdir() "/var/cache/client_temp" failed (30: Read-only file system)
- cause: denied
  program: nginx 1.22
  ran: "client_body_temp_path"
  log: |2
    2027/01/05 08:00:49 [emerg] 891#891: mkdir() "/srv/data/client_temp" failed (13: Permission denied)
- cause: missing file
  program: nginx 1.22
  ran: "include"
  log: |2
    2027/01/05 08:00:49 [emerg] 896#896: open() "/srv/config/app.yaml" failed (2: No such file or directory) in /srv/home/nginx.conf:2
- cause: invalid file
  program: nginx 1.22
  ran: "a misspelled directive"
  log: |2
    2027/01/05 08:00:49 [emerg] 901#901: unknown directive "lisen" in /srv/config/nginx.conf:2
- cause: directory
  program: nginx 1.22
  ran: "include"
  log: |2
    2027/01/05 08:00:49 [crit] 906#906: pread() "/srv/app/settings.json" failed (21: Is a directory)
- cause: service link
  program: nginx 1.22
  ran: "listen"
  log: |2
    2027/01/05 08:00:49 [emerg] 911#911: invalid host in "tcp://10.43.0.7:80" of the "listen" directive in /srv/home/nginx.conf:2
- cause: port in use
  program: Redis 8.8
  ran: "--port 8080"
  log: |2
    916:C 05 Jan 2027 08:00:49.315 # WARNING Memory overcommit must be enabled! Without it, a background save or replication may fail under low memory condition. Being disabled, it can also cause failures without low memory condition, see https://github.com/jemalloc/jemalloc/issues/1328. To fix this issue add 'vm.overcommit_memory = 1' to /etc/sysctl.conf and then reboot or run the command 'sysctl vm.overcommit_memory=1' for this to take effect.
    916:C 05 Jan 2027 08:00:49.315 * oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo
    916:C 05 Jan 2027 08:00:49.315 * Redis version=8.8.0, bits=64, commit=46690297, modified=0, pid=916, just started
    916:C 05 Jan 2027 08:00:49.315 * Configuration loaded
    916:M 05 Jan 2027 08:00:49.315 * monotonic clock: POSIX clock_gettime
    916:M 05 Jan 2027 08:00:49.319 * Running mode=standalone, port=8080.
    916:M 05 Jan 2027 08:00:49.320 # Warning: Could not create server TCP listening socket *:8080: bind: Address already in use
    916:M 05 Jan 2027 08:00:49.320 # Failed listening on port 8080 (tcp), aborting.
- cause: low port
  program: Redis 8.8
  ran: "--port 80"
  log: |2
    921:C 05 Jan 2027 08:00:49.332 # WARNING Memory overcommit must be enabled! Without it, a background save or replication may fail under low memory condition. Being disabled, it can also cause failures without low memory condition, see https://github.com/jemalloc/jemalloc/issues/1328. To fix this issue add 'vm.overcommit_memory = 1' to /etc/sysctl.conf and then reboot or run the command 'sysctl vm.overcommit_memory=1' for this to take effect.
    921:C 05 Jan 2027 08:00:49.333 * oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo
    921:C 05 Jan 2027 08:00:49.333 * Redis version=8.8.0, bits=64, commit=46690297, modified=0, pid=921, just started
    921:C 05 Jan 2027 08:00:49.333 * Configuration loaded
    921:M 05 Jan 2027 08:00:49.333 * monotonic clock: POSIX clock_gettime
    921:M 05 Jan 2027 08:00:49.333 * Running mode=standalone, port=80.
    921:M 05 Jan 2027 08:00:49.334 # Warning: Could not create server TCP listening socket *:80: bind: Permission denied
    921:M 05 Jan 2027 08:00:49.334 # Failed listening on port 80 (tcp), aborting.
- cause: denied
  program: Redis 8.8
  ran: "--appendonly yes"
  log: |2
    926:C 05 Jan 2027 08:00:49.342 # WARNING Memory overcommit must be enabled! Without it, a background save or replication may fail under low memory condition. Being disabled, it can also cause failures without low memory condition, see https://github.com/jemalloc/jemalloc/issues/1328. To fix this issue add 'vm.overcommit_memory = 1' to /etc/sysctl.conf and then reboot or run the command 'sysctl vm.overcommit_memory=1' for this to take effect.
    926:C 05 Jan 2027 08:00:49.345 * oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo
    926:C 05 Jan 2027 08:00:49.345 * Redis version=8.8.0, bits=64, commit=46690297, modified=0, pid=926, just started
    926:C 05 Jan 2027 08:00:49.345 * Configuration loaded
    926:M 05 Jan 2027 08:00:49.345 * monotonic clock: POSIX clock_gettime
    926:M 05 Jan 2027 08:00:49.346 * Running mode=standalone, port=7001.
    926:M 05 Jan 2027 08:00:49.346 * Server initialized
    926:M 05 Jan 2027 08:00:49.346 # Can't open or create append-only dir appendonlydir: Permission denied
- cause: missing file
  program: Redis 8.8
  ran: "its configuration"
  log: |2
    936:C 05 Jan 2027 08:00:49.374 # Fatal error, can't open config file '/srv/config/app.yaml': No such file or directory
- cause: invalid file
  program: Redis 8.8
  ran: "a misspelled directive"
  log: |2
    941:C 05 Jan 2027 08:00:49.393 # WARNING Memory overcommit must be enabled! Without it, a background save or replication may fail under low memory condition. Being disabled, it can also cause failures without low memory condition, see https://github.com/jemalloc/jemalloc/issues/1328. To fix this issue add 'vm.overcommit_memory = 1' to /etc/sysctl.conf and then reboot or run the command 'sysctl vm.overcommit_memory=1' for this to take effect.
    941:C 05 Jan 2027 08:00:49.399 * oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo
    941:C 05 Jan 2027 08:00:49.399 * Redis version=8.8.0, bits=64, commit=46690297, modified=0, pid=941, just started
    941:C 05 Jan 2027 08:00:49.399 * Configuration loaded
    941:M 05 Jan 2027 08:00:49.399 * monotonic clock: POSIX clock_gettime
    941:M 05 Jan 2027 08:00:49.400 * Running mode=standalone, port=6379.
    941:M 05 Jan 2027 08:00:49.400 # Unresolved Configuration(s) Detected:
    941:M 05 Jan 2027 08:00:49.400 # >>> 'maxmemroy 1gb'
    941:M 05 Jan 2027 08:00:49.400 # Module Configuration detected without loadmodule directive or no ApplyConfig call: aborting
- cause: service link
  program: Redis 8.8
  ran: "--port"
  log: |2
    *** FATAL CONFIG FILE ERROR (Redis 8.8.0) ***
    Reading the configuration file, at line 2
    >>> 'port "tcp://10.43.0.7:80"'
    argument couldn't be parsed into an integer
- cause: denied
  program: PostgreSQL 15
  ran: "initdb"
  log: |2
    The files belonging to this database system will be owned by user "app".
    This user must also own the server process.

    The database cluster will be initialized with locale "C.UTF-8".
    The default database encoding has accordingly been set to "UTF8".
    The default text search configuration will be set to "english".

    Data page checksums are disabled.

    fixing permissions on existing directory /srv/data ... initdb: error: could not change permissions of directory "/srv/data": Operation not permitted
- cause: read-only root
  program: PostgreSQL 15
  ran: "its socket"
  log: |2
    2027-01-05 08:00:50.073 UTC [975] LOG:  starting PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu, compiled by gcc (Debian 12.2.0-14+deb12u1) 12.2.0, 64-bit
    2027-01-05 08:00:50.075 UTC [975] LOG:  listening on IPv4 address "127.0.0.1", port 5432
    2027-01-05 08:00:50.076 UTC [975] FATAL:  could not create lock file "/var/cache/.s.PGSQL.5432.lock": Read-only file system
    2027-01-05 08:00:50.077 UTC [975] LOG:  database system is shut down
- cause: port in use
  program: PostgreSQL 15
  ran: "-p 8080"
  log: |2
    2027-01-05 08:00:50.126 UTC [980] LOG:  starting PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu, compiled by gcc (Debian 12.2.0-14+deb12u1) 12.2.0, 64-bit
    2027-01-05 08:00:50.131 UTC [980] LOG:  could not bind IPv4 address "0.0.0.0": Address already in use
    2027-01-05 08:00:50.131 UTC [980] HINT:  Is another postmaster already running on port 8080? If not, wait a few seconds and retry.
    2027-01-05 08:00:50.131 UTC [980] WARNING:  could not create listen socket for "0.0.0.0"
    2027-01-05 08:00:50.131 UTC [980] FATAL:  could not create any TCP/IP sockets
    2027-01-05 08:00:50.133 UTC [980] LOG:  database system is shut down
- cause: low port
  program: PostgreSQL 15
  ran: "-p 80"
  log: |2
    2027-01-05 08:00:50.165 UTC [985] LOG:  starting PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu, compiled by gcc (Debian 12.2.0-14+deb12u1) 12.2.0, 64-bit
    2027-01-05 08:00:50.165 UTC [985] LOG:  could not bind IPv4 address "0.0.0.0": Permission denied
    2027-01-05 08:00:50.165 UTC [985] WARNING:  could not create listen socket for "0.0.0.0"
    2027-01-05 08:00:50.165 UTC [985] FATAL:  could not create any TCP/IP sockets
    2027-01-05 08:00:50.167 UTC [985] LOG:  database system is shut down
- cause: missing file
  program: PostgreSQL 15
  ran: "config_file"
  log: |2
    postgres: could not access the server configuration file "/srv/config/app.yaml": No such file or directory
- cause: invalid file
  program: PostgreSQL 15
  ran: "config_file"
  log: |2
    2027-01-05 08:00:50.225 GMT [995] LOG:  syntax error in file "/srv/config/postgresql.conf" line 1, near token "20"
    2027-01-05 08:00:50.231 GMT [995] FATAL:  configuration file "/srv/config/postgresql.conf" contains errors
- cause: locked volume
  program: PostgreSQL 15
  ran: "a second server"
  log: |2
    2027-01-05 08:00:54.257 UTC [1007] FATAL:  lock file "postmaster.pid" already exists
    2027-01-05 08:00:54.257 UTC [1007] HINT:  Is another postmaster (PID 998) running in data directory "/var/lib/postgresql/data"?
- cause: newline
  program: psql 15
  ran: "PGPASSWORD"
  log: |2
    psql: error: connection to server at "127.0.0.1", port 5432 failed: FATAL:  password authentication failed for user "app"
- cause: healthy
  program: PostgreSQL 15
  ran: "a wrong password"
  log: |2
    2027-01-05 08:00:50.271 UTC [998] LOG:  starting PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu, compiled by gcc (Debian 12.2.0-14+deb12u1) 12.2.0, 64-bit
    2027-01-05 08:00:50.271 UTC [998] LOG:  listening on IPv4 address "0.0.0.0", port 5432
    2027-01-05 08:00:50.279 UTC [998] LOG:  listening on Unix socket "/srv/home/.s.PGSQL.5432"
    2027-01-05 08:00:50.283 UTC [1001] LOG:  database system was shut down at 2027-01-05 08:00:50 UTC
    2027-01-05 08:00:50.286 UTC [998] LOG:  database system is ready to accept connections
    2027-01-05 08:00:54.282 UTC [1013] FATAL:  password authentication failed for user "app"
    2027-01-05 08:00:54.282 UTC [1013] DETAIL:  Connection matched pg_hba.conf line 87: "host    all             all             127.0.0.1/32            scram-sha-256"
- cause: healthy
  program: PostgreSQL 15
  ran: "a client without a grant"
  log: |2
    2027-01-05 08:00:50.271 UTC [998] LOG:  starting PostgreSQL 15.18 (Debian 15.18-0+deb12u1) on x86_64-pc-linux-gnu, compiled by gcc (Debian 12.2.0-14+deb12u1) 12.2.0, 64-bit
    2027-01-05 08:00:50.271 UTC [998] LOG:  listening on IPv4 address "0.0.0.0", port 5432
    2027-01-05 08:00:50.279 UTC [998] LOG:  listening on Unix socket "/srv/home/.s.PGSQL.5432"
    2027-01-05 08:00:50.283 UTC [1001] LOG:  database system was shut down at 2027-01-05 08:00:50 UTC
    2027-01-05 08:00:50.286 UTC [998] LOG:  database system is ready to accept connections
    2027-01-05 08:00:54.282 UTC [1013] FATAL:  password authentication failed for user "app"
    2027-01-05 08:00:54.282 UTC [1013] DETAIL:  Connection matched pg_hba.conf line 87: "host    all             all             127.0.0.1/32            scram-sha-256"
    2027-01-05 08:00:55.359 UTC [1025] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.359 UTC [1025] STATEMENT:  set role clerk; select * from invoices
    2027-01-05 08:00:55.392 UTC [1031] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.392 UTC [1031] STATEMENT:  set role clerk; select * from invoices
- cause: healthy
  program: PostgreSQL 15
  ran: "a client that names a missing file"
  log: |2
    2027-01-05 08:00:50.271 UTC [998] LOG:  listening on IPv4 address "0.0.0.0", port 5432
    2027-01-05 08:00:50.279 UTC [998] LOG:  listening on Unix socket "/srv/home/.s.PGSQL.5432"
    2027-01-05 08:00:50.283 UTC [1001] LOG:  database system was shut down at 2027-01-05 08:00:50 UTC
    2027-01-05 08:00:50.286 UTC [998] LOG:  database system is ready to accept connections
    2027-01-05 08:00:54.282 UTC [1013] FATAL:  password authentication failed for user "app"
    2027-01-05 08:00:54.282 UTC [1013] DETAIL:  Connection matched pg_hba.conf line 87: "host    all             all             127.0.0.1/32            scram-sha-256"
    2027-01-05 08:00:55.359 UTC [1025] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.359 UTC [1025] STATEMENT:  set role clerk; select * from invoices
    2027-01-05 08:00:55.392 UTC [1031] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.392 UTC [1031] STATEMENT:  set role clerk; select * from invoices
    2027-01-05 08:00:56.439 UTC [1037] ERROR:  could not open file "/srv/config/app.yaml" for reading: No such file or directory
    2027-01-05 08:00:56.439 UTC [1037] STATEMENT:  select pg_read_file('/srv/config/app.yaml')
- cause: healthy
  program: PostgreSQL 15
  ran: "a timeout and a missing table"
  log: |2
    2027-01-05 08:00:54.282 UTC [1013] FATAL:  password authentication failed for user "app"
    2027-01-05 08:00:54.282 UTC [1013] DETAIL:  Connection matched pg_hba.conf line 87: "host    all             all             127.0.0.1/32            scram-sha-256"
    2027-01-05 08:00:55.359 UTC [1025] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.359 UTC [1025] STATEMENT:  set role clerk; select * from invoices
    2027-01-05 08:00:55.392 UTC [1031] ERROR:  permission denied for table invoices
    2027-01-05 08:00:55.392 UTC [1031] STATEMENT:  set role clerk; select * from invoices
    2027-01-05 08:00:56.439 UTC [1037] ERROR:  could not open file "/srv/config/app.yaml" for reading: No such file or directory
    2027-01-05 08:00:56.439 UTC [1037] STATEMENT:  select pg_read_file('/srv/config/app.yaml')
    2027-01-05 08:00:57.484 UTC [1043] ERROR:  canceling statement due to statement timeout
    2027-01-05 08:00:57.484 UTC [1043] STATEMENT:  set statement_timeout=10; select pg_sleep(1)
    2027-01-05 08:00:57.531 UTC [1049] ERROR:  relation "order_items" does not exist at character 36
    2027-01-05 08:00:57.531 UTC [1049] STATEMENT:  set lock_timeout=10; select * from ORDER_ITEMS
- cause: newline
  program: redis-cli 8.8
  ran: "REDISCLI_AUTH"
  log: |2
    AUTH failed: WRONGPASS invalid username-password pair or user is disabled.
    NOAUTH Authentication required.
- cause: healthy
  program: Redis 8.8
  ran: "an HTTP request"
  log: |2
    1052:C 05 Jan 2027 08:00:58.567 # WARNING Memory overcommit must be enabled! Without it, a background save or replication may fail under low memory condition. Being disabled, it can also cause failures without low memory condition, see https://github.com/jemalloc/jemalloc/issues/1328. To fix this issue add 'vm.overcommit_memory = 1' to /etc/sysctl.conf and then reboot or run the command 'sysctl vm.overcommit_memory=1' for this to take effect.
    1052:C 05 Jan 2027 08:00:58.568 * oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo
    1052:C 05 Jan 2027 08:00:58.568 * Redis version=8.8.0, bits=64, commit=46690297, modified=0, pid=1052, just started
    1052:C 05 Jan 2027 08:00:58.568 * Configuration loaded
    1052:M 05 Jan 2027 08:00:58.568 * monotonic clock: POSIX clock_gettime
    1052:M 05 Jan 2027 08:00:58.568 * Running mode=standalone, port=7001.
    1052:M 05 Jan 2027 08:00:58.569 * Server initialized
    1052:M 05 Jan 2027 08:00:58.569 * Ready to accept connections tcp
    1052:M 05 Jan 2027 08:01:02.599 # Possible SECURITY ATTACK detected. It looks like somebody is sending POST or Host: commands to Redis. This is likely due to an attacker attempting to use Cross Protocol Scripting to compromise your Redis instance. Connection from 10.43.0.20:32834 aborted.
- cause: healthy
  program: nginx 1.22
  ran: "missing pages"
  log: |2
    2027/01/05 08:01:08 [error] 1076#1076: *1 open() "/srv/config/favicon.ico" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /favicon.ico HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:08 [error] 1076#1076: *2 open() "/srv/config/wp-login.php" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /wp-login.php HTTP/1.1", host: "db:8081"
- cause: healthy
  program: nginx 1.22
  ran: "a wrong password"
  log: |2
    2027/01/05 08:01:08 [error] 1076#1076: *1 open() "/srv/config/favicon.ico" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /favicon.ico HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:08 [error] 1076#1076: *2 open() "/srv/config/wp-login.php" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /wp-login.php HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:09 [error] 1076#1076: *3 user "ann" was not found in "/srv/home/pw", client: 10.43.0.20, server: , request: "GET /private HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:09 [error] 1076#1076: *4 user "ann" was not found in "/srv/home/pw", client: 10.43.0.20, server: , request: "GET /private HTTP/1.1", host: "db:8081"
- cause: healthy
  program: nginx 1.22
  ran: "a request with the words of an error"
  log: |2
    2027/01/05 08:01:08 [error] 1076#1076: *1 open() "/srv/config/favicon.ico" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /favicon.ico HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:08 [error] 1076#1076: *2 open() "/srv/config/wp-login.php" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /wp-login.php HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:09 [error] 1076#1076: *3 user "ann" was not found in "/srv/home/pw", client: 10.43.0.20, server: , request: "GET /private HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:09 [error] 1076#1076: *4 user "ann" was not found in "/srv/home/pw", client: 10.43.0.20, server: , request: "GET /private HTTP/1.1", host: "db:8081"
    2027/01/05 08:01:10 [error] 1076#1076: *5 open() "/srv/config/refused/timeout" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /refused/timeout HTTP/1.1", host: "db:8081", referrer: "http://databse:5432/"
    2027/01/05 08:01:10 [error] 1076#1076: *6 open() "/srv/config/refused/timeout" failed (2: No such file or directory), client: 10.43.0.20, server: , request: "GET /refused/timeout HTTP/1.1", host: "db:8081", referrer: "http://databse:5432/"
- cause: proxy
  program: nginx 1.22
  ran: "a backend that refuses"
  log: |2
    2027/01/05 08:01:11 [error] 1076#1076: *7 connect() failed (111: Connection refused) while connecting to upstream, client: 10.43.0.20, server: , request: "GET /api HTTP/1.1", upstream: "http://10.43.0.20:5433/api", host: "db:8081"
    2027/01/05 08:01:11 [error] 1076#1076: *9 connect() failed (111: Connection refused) while connecting to upstream, client: 10.43.0.20, server: , request: "GET /api HTTP/1.1", upstream: "http://10.43.0.20:5433/api", host: "db:8081"
- cause: healthy
  program: Python 3.11
  ran: "missing pages"
  log: |2
    Serving HTTP on 0.0.0.0 port 8082 (http://0.0.0.0:8082/) ...
    10.43.0.20 - - [05/Jan/2027 08:01:16] code 404, message File not found
    10.43.0.20 - - [05/Jan/2027 08:01:16] "GET /srv/config/missing.yaml HTTP/1.1" 404 -
    10.43.0.20 - - [05/Jan/2027 08:01:16] code 404, message File not found
    10.43.0.20 - - [05/Jan/2027 08:01:16] "GET /login HTTP/1.1" 404 -
- cause: healthy
  program: Node.js 20
  ran: "a file that a client names"
  log: |2
    [Error: ENOENT: no such file or directory, open '/srv/data/a.png'] {
      errno: -2,
      code: 'ENOENT',
      syscall: 'open',
      path: '/srv/data/a.png'
    }
    [Error: ENOENT: no such file or directory, open '/srv/data/b.png'] {
      errno: -2,
      code: 'ENOENT',
      syscall: 'open',
      path: '/srv/data/b.png'
    }
- cause: healthy
  program: Go 1.26
  ran: "a file that a client names"
  log: |2
    2027/01/05 08:01:30 error: open /srv/data/a.png: no such file or directory
    2027/01/05 08:01:31 error: open /srv/data/b.png: no such file or directory
- cause: healthy
  program: Java 17
  ran: "a file that a client names"
  log: |2
    WARN request failed: java.nio.file.NoSuchFileException: /srv/data/a.png
    WARN request failed: java.nio.file.NoSuchFileException: /srv/data/b.png
- cause: healthy
  program: Longhorn 1.12
  ran: "the deletion of a replica"
  log: |2
    [longhorn-instance-manager] time="2027-01-05T09:42:06.671356919Z" level=info msg="Deleting instance" func="instance.(*Server).InstanceDelete" file="instance.go:281" cleanupRequired=true dataEngine=DATA_ENGINE_V1 diskUuid=53eaa878-b564-43da-98f4-930081ae7cd7 name=pvc-25398998-c2ed-4ed7-aed6-cf498dc52467-r-f40498cf type=replica uuid=

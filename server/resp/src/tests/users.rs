//! Tests for authentication and permissions.

use super::*;
use crate::users::Users;

const FILE: &str = "\
# Comment
user default off
user app on >secret ~* +@read +@write
user reader on nopass ~* +@read
user ops on #74de07c4e919534b1b460e3465bb216ce0cc2bd458e42abaf0f22448da08d063 ~* +@all
";
const REQUIRED: &str = "-NOAUTH Authentication required.\r\n";
const WRONG: &str = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";

struct Server {
    backend: Single,
    settings: Settings,
    directory: tempfile::TempDir,
}

impl Server {
    fn new(file: &str) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("users");
        std::fs::write(&path, file).expect("writable");
        let users = Arc::new(Users::open(&path, crate::commands::exists).expect("valid rules"));
        let settings = Settings { users, ..Settings::default() };
        Self { backend: Single::new(1), settings, directory }
    }

    fn connect(&self) -> Client {
        Client::connect_with(&self.backend, self.settings.clone(), 1 << 20)
    }
}

/// Sends a command and compares the only reply, without a further command.
async fn only(client: &mut Client, command: &str, expected: &str) {
    client.send(format!("{command}\r\n").as_bytes()).await;
    // If the reply were too short, the client would wait forever for the rest.
    let replied = timeout(Duration::from_secs(30), client.expect(expected));
    assert!(replied.await.is_ok(), "{command} has not replied {expected:?}");
}

#[tokio::test]
async fn commands_need_a_login_and_a_permission() {
    let server = Server::new(FILE);
    let mut c = server.connect();
    for command in ["GET a", "SET a 1", "PING", "ACL WHOAMI", "CONFIG GET *", "QUORATE STATUS"] {
        only(&mut c, command, REQUIRED).await;
    }
    only(&mut c, "AUTH secret", WRONG).await;
    only(&mut c, "AUTH app wrong", WRONG).await;
    only(&mut c, "AUTH default secret", WRONG).await;
    only(&mut c, "GET a", REQUIRED).await;

    only(&mut c, "AUTH app secret", "+OK\r\n").await;
    c.check("SET a 1", "+OK\r\n").await;
    c.check("ACL WHOAMI", "$3\r\napp\r\n").await;
    c.check("QUORATE SLOT", ":17\r\n").await;
    for (command, name) in [
        ("QUORATE TRANSFER", "quorate"),
        ("QUORATE BACKUP", "quorate"),
        ("CONFIG SET maxmemory 1", "config|set"),
        ("ACL SETUSER app +@all", "acl"),
        ("acl list", "acl"),
    ] {
        let text = format!("User app has no permissions to run the '{name}' command");
        c.check(command, &format!("-NOPERM {text}\r\n")).await;
    }

    // A failed login leaves the user unchanged. `RESET` ends the login.
    c.check("AUTH ops wrong", WRONG).await;
    c.check("ACL WHOAMI", "$3\r\napp\r\n").await;
    only(&mut c, "RESET", "+RESET\r\n").await;
    only(&mut c, "GET a", REQUIRED).await;
}

#[tokio::test]
async fn transaction_with_a_forbidden_command_is_aborted() {
    let mut c = Server::new(FILE).connect();
    only(&mut c, "AUTH reader any", "+OK\r\n").await;
    c.send(b"MULTI\r\nGET a\r\nSET a 1\r\nEXEC\r\n").await;
    c.expect("+OK\r\n+QUEUED\r\n-NOPERM User reader has no permissions to run the 'set' ").await;
    c.expect("command\r\n-EXECABORT Transaction discarded because of previous errors.\r\n").await;
}

#[tokio::test]
async fn messages_need_a_permission_as_long_as_they_arrive() {
    let server = Server::new(FILE);
    let mut ops = server.connect();
    let mut c = server.connect();
    only(&mut ops, "AUTH ops operations", "+OK\r\n").await;
    only(&mut c, "AUTH app secret", "+OK\r\n").await;
    let text = "-NOPERM User app has no permissions to run the 'subscribe' command\r\n";
    only(&mut c, "SUBSCRIBE a", text).await;
    ops.check("ACL SETUSER app +@pubsub", "+OK\r\n").await;
    let text = "-NOPERM this user has no permissions to access one of the channels used as \
                arguments\r\n";
    only(&mut c, "SUBSCRIBE a", text).await;
    only(&mut c, "PUBLISH a 1", text).await;

    ops.check("ACL SETUSER app &*", "+OK\r\n").await;
    ops.check("ACL SETUSER ops &*", "+OK\r\n").await;
    only(&mut c, "SUBSCRIBE a", "*3\r\n$9\r\nsubscribe\r\n$1\r\na\r\n:1\r\n").await;
    ops.check("PUBLISH a 1", ":1\r\n").await;
    c.expect("*3\r\n$7\r\nmessage\r\n$1\r\na\r\n$1\r\n1\r\n").await;
    ops.check("ACL SETUSER app resetchannels", "+OK\r\n").await;
    ops.check("PUBLISH a 2", ":1\r\n").await;
    assert_eq!(c.read_to_end().await, b"", "no reply without a request");
}

#[tokio::test]
async fn hello_authenticates() {
    let mut c = Server::new(FILE).connect();
    only(&mut c, "HELLO 3 AUTH app wrong", WRONG).await;
    c.send(b"HELLO 3\r\n").await;
    c.expect("-NOAUTH HELLO must be called with the client already authenticated").await;
    let mut c = Server::new(FILE).connect();
    c.send(b"HELLO 3 AUTH app secret SETNAME web\r\n").await;
    c.expect("%7\r\n$6\r\nserver\r\n").await;
}

#[tokio::test]
async fn changes_apply_to_open_connections_and_are_saved() {
    let server = Server::new(FILE);
    let mut ops = server.connect();
    let mut app = server.connect();
    only(&mut ops, "AUTH ops operations", "+OK\r\n").await;
    only(&mut app, "AUTH app secret", "+OK\r\n").await;

    ops.check("ACL SETUSER app -@write", "+OK\r\n").await;
    app.check("GET a", "$-1\r\n").await;
    let text = "-NOPERM User app has no permissions to run the 'set' command\r\n";
    app.check("SET a 1", text).await;
    ops.check("ACL SETUSER new on >word %R~app:* +@read", NO_PATTERNS).await;
    ops.check("ACL SETUSER new on >word +@read", "+OK\r\n").await;
    ops.check("ACL SETUSER app >other <secret", "+OK\r\n").await;
    only(&mut app, "GET a", REQUIRED).await;
    only(&mut app, "AUTH new word", "+OK\r\n").await;
    app.check("GET a", "-NOPERM No permissions to access a key\r\n").await;

    // A user without a password gets one.
    let mut reader = server.connect();
    only(&mut reader, "AUTH reader any", "+OK\r\n").await;
    ops.check("ACL SETUSER reader resetpass", "+OK\r\n").await;
    only(&mut reader, "GET a", REQUIRED).await;

    ops.check("ACL SAVE", "+OK\r\n").await;
    ops.check("ACL DELUSER new absent", ":1\r\n").await;
    only(&mut app, "PING", REQUIRED).await;
    ops.check("ACL LOAD", "+OK\r\n").await;
    only(&mut app, "AUTH new word", "+OK\r\n").await;

    // A file with an error changes nothing.
    std::fs::write(server.directory.path().join("users"), "user app on secret").expect("writable");
    let path = server.directory.path().join("users");
    let place = format!("-ERR {}:1: rule 2: ", path.display());
    let error = crate::users::RuleError::Unknown;
    ops.check("ACL LOAD", &format!("{place}{error}\r\n")).await;
    ops.check("ACL WHOAMI", "$3\r\nops\r\n").await;
}

const NO_PATTERNS: &str = "-ERR invalid ACL rule '%…': read-only and write-only key patterns are not supported. Use \
     ~PATTERN, which grants both\r\n";

#[tokio::test]
async fn long_request_before_the_login_closes_the_connection() {
    let mut c = Server::new(FILE).connect();
    c.send(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$8000000\r\n").await;
    c.expect("-ERR Protocol error: unauthenticated request is too long. Send AUTH first\r\n").await;
    assert!(c.read_to_end().await.is_empty());

    let mut c = Server::new(FILE).connect();
    c.send(format!("*1000000\r\n{}", "$1\r\na\r\n".repeat(10_000)).as_bytes()).await;
    c.expect("-ERR Protocol error: unauthenticated request is too long. Send AUTH first\r\n").await;
}

#[tokio::test]
async fn keys_and_single_commands_can_be_denied() {
    let server = Server::new(FILE);
    let (mut ops, mut app) = (server.connect(), server.connect());
    only(&mut ops, "AUTH ops operations", "+OK\r\n").await;
    only(&mut app, "AUTH app secret", "+OK\r\n").await;
    let denied =
        |name| format!("-NOPERM User app has no permissions to run the '{name}' command\r\n");

    ops.check("ACL SETUSER app +@all -@dangerous -del", "+OK\r\n").await;
    app.check("FLUSHALL", &denied("flushall")).await;
    app.check("DEL a", &denied("del")).await;
    app.check("UNLINK a", ":0\r\n").await;
    ops.check("ACL SETUSER app -@all", "+OK\r\n").await;
    app.check("INFO", &denied("info")).await;

    ops.check("ACL SETUSER app +@all resetkeys ~app:*", "+OK\r\n").await;
    app.check("MSET app:a 1 app:b 2", "+OK\r\n").await;
    for command in ["GET other", "MSET app:a 1 other 2", "RENAME app:a other", "FLUSHALL", "KEYS *"]
    {
        app.check(command, "-NOPERM No permissions to access a key\r\n").await;
    }
    ops.check("ACL SETUSER app &*", "+OK\r\n").await;
    for command in [
        "SUBSCRIBE __keyevent@0__:set",
        "PSUBSCRIBE __keyspace@0__:*",
        "PUBLISH __keyspace@0__:other del",
        "PUBSUB NUMSUB __keyspace@0__:other",
        "EVAL return 1 other",
        "QUORATE BACKUP",
    ] {
        only(&mut app, command, "-NOPERM No permissions to access a key\r\n").await;
    }
    ops.check("ACL SETUSER ops &*", "+OK\r\n").await;
    let subscribed = "*3\r\n$9\r\nsubscribe\r\n$20\r\n__keyspace@0__:other\r\n:1\r\n";
    only(&mut ops, "SUBSCRIBE __keyspace@0__:other", subscribed).await;
    app.check("PUBSUB CHANNELS", "*0\r\n").await;
    app.send(b"PSUBSCRIBE __keyspace@0__:app:*\r\n").await;
    app.expect("*3\r\n$10\r\npsubscribe").await;
}

#[tokio::test]
async fn user_without_grants_can_only_set_up_a_connection() {
    let server = Server::new(
        "user none on >a ~* &* -@all\nuser reader on >a ~* +get\n\
         user monitor on >a +info\nuser ops on >a +@admin",
    );
    let is_allowed = async |user: &str, command: &str| {
        let mut client = server.connect();
        client.send(format!("AUTH {user} a\r\n{command}\r\nQUIT\r\n").as_bytes()).await;
        let replies = client.read_to_end().await;
        assert!(replies.starts_with(b"+OK\r\n"));
        !replies.starts_with(b"+OK\r\n-NOPERM")
    };
    for (commands, allowed) in [
        ("PING,HELLO 3,SELECT 1,CLIENT SETNAME a,READONLY,ACL WHOAMI", "none reader monitor ops"),
        ("MULTI,TIME,ROLE,SENTINEL MASTERS,CLIENT LIST,QUORATE SLOT", "reader monitor ops"),
        ("QUORATE STATUS,QUORATE HEALTH", "monitor ops"),
        ("INFO", "monitor"),
    ] {
        for command in commands.split(',') {
            for user in ["none", "reader", "monitor", "ops"] {
                let expected = allowed.contains(user);
                assert_eq!(is_allowed(user, command).await, expected, "{user}: {command}");
            }
        }
    }
}

#[tokio::test]
async fn a_further_password_ends_no_login() {
    let server = Server::new(FILE);
    let (mut ops, mut app) = (server.connect(), server.connect());
    only(&mut ops, "AUTH ops operations", "+OK\r\n").await;
    only(&mut app, "AUTH app secret", "+OK\r\n").await;
    ops.check("ACL SETUSER app >next", "+OK\r\n").await;
    app.check("GET a", "$-1\r\n").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn large_replies_leave_no_effect_out_of_a_transaction() {
    let server = Server::new(FILE);
    let mut ops = server.connect();
    let reports = format!("COMMAND INFO{}\r\n", " set".repeat(4_000)).repeat(70);
    let requests =
        format!("AUTH ops operations\r\nMULTI\r\n{reports}ACL SETUSER app off\r\nEXEC\r\nQUIT\r\n");
    ops.send(requests.as_bytes()).await;
    let replies = ops.read_to_end().await;
    assert!(replies.ends_with(b"\r\n+OK\r\n+OK\r\n") && replies.len() < 18 << 20);
    only(&mut server.connect(), "AUTH app secret", WRONG).await;
}

#[tokio::test]
async fn the_categories_and_channel_patterns_of_redis_are_accepted() {
    let rules = "~* &news:* +@connection +@transaction +@list +@pubsub -@blocking -@dangerous \
                 -@geo +xgroup|create -debug -shutdown";
    let mut c = Server::new(&format!("user app on >secret {rules}")).connect();
    only(&mut c, "AUTH app secret", "+OK\r\n").await;
    c.check("RPUSH l 1", ":1\r\n").await;
    c.check("WATCH l", "+OK\r\n").await;
    c.check("PUBLISH news:a 1", ":0\r\n").await;
    for (command, name) in [("BLPOP l 1", "blpop"), ("SORT l", "sort"), ("GET l", "get")] {
        let text = format!("-NOPERM User app has no permissions to run the '{name}' command\r\n");
        c.check(command, &text).await;
    }
    let text = "-NOPERM this user has no permissions to access one of the channels used as \
                arguments\r\n";
    for command in
        ["PUBLISH other 1", "SPUBLISH other 1", "SUBSCRIBE news:a other", "PSUBSCRIBE news:a*"]
    {
        c.check(command, text).await;
    }
    only(&mut c, "PSUBSCRIBE news:*", "*3\r\n$10\r\npsubscribe\r\n").await;
}

#[tokio::test]
async fn no_change_of_the_users_opens_an_exposed_port() {
    let mut server = Server::new("user ops on >word ~* +@all\nuser default off nopass");
    let path = server.directory.path().join("users");
    let open = || Users::open(&path, crate::commands::exists).expect("valid rules").exposed();
    server.settings.users = Arc::new(open().expect("the user without a password is disabled"));
    let mut c = server.connect();
    only(&mut c, "AUTH ops word", "+OK\r\n").await;

    let empty_hash = "#e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
    for rule in ["nopass", ">", empty_hash] {
        let file = format!("user ops on >word ~* +@all\nuser any on >word {rule} -@all");
        std::fs::write(&path, file).expect("writable");
        assert!(open().is_err(), "{rule}");
        for command in ["ACL SETUSER default on", &format!("ACL SETUSER ops {rule}"), "ACL LOAD"] {
            c.send(format!("{command}\r\n").as_bytes()).await;
            let mut line = Vec::new();
            while !line.ends_with(b"\r\n") {
                c.stream.read_buf(&mut line).await.expect("open");
            }
            assert!(String::from_utf8_lossy(&line).contains("anyone on the network"), "{command}");
        }
    }
    only(&mut c, "ACL SETUSER default on >word", "+OK\r\n").await;
}

#[tokio::test]
async fn one_user_cannot_take_all_connections() {
    let server =
        Server::new("user app on >a +get\nuser other on >c +@connection\nuser ops on >b +@admin");
    let settings = Arc::new(Settings { max_clients: 32, ..server.settings.clone() });
    let statistics = Arc::<Statistics>::default();
    let connect = |id| {
        let session = RedisSession::new(id, None, Arc::clone(&statistics), Arc::clone(&settings));
        Client::connect_as(&server.backend, session, 1024)
    };
    let mut admitted: Vec<_> = (1..=30).map(connect).collect();
    for client in &mut admitted {
        only(client, "AUTH app a", "+OK\r\n").await;
    }
    let full = "-ERR max number of clients reached\r\n";
    only(&mut connect(31), "AUTH app a", full).await;
    let mut other = connect(32);
    only(&mut other, "AUTH other c", "+OK\r\n").await;
    only(&mut connect(33), "AUTH other c", full).await;
    only(&mut connect(34), "AUTH ops b", "+OK\r\n").await;
    only(&mut admitted[0], "AUTH app a", "+OK\r\n").await;
}

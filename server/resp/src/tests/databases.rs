//! Tests for numbered databases.

use super::*;

#[tokio::test]
async fn databases_have_their_own_keys_deadlines_and_flushes() {
    let backend = Single::new(1);
    let mut client = Client::connect(&backend);
    client.check("SET k zero\r\nSELECT 15\r\nGET k", "+OK\r\n+OK\r\n$-1\r\n").await;
    client.check("SET k last PX 5\r\nSET kept 1\r\nDBSIZE", "+OK\r\n+OK\r\n:2\r\n").await;
    backend.set_time(6);
    client.check("KEYS *\r\nFLUSHDB", "*1\r\n$4\r\nkept\r\n+OK\r\n").await;
    client.check("RESET\r\nGET k", "+RESET\r\n$4\r\nzero\r\n").await;
    let store = backend.store();
    assert_eq!((store.len(), store.expired()), (1, 1));
}

#[tokio::test]
async fn select_outlasts_a_transaction_that_ran_and_no_script() {
    let backend = Single::new(1);
    let mut client = Client::connect(&backend);
    let script = "EVAL \"redis.call('select', 2) return redis.call('incr', 'n')\" 0";
    let queued = "+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n";
    let transaction = format!("MULTI\r\nSELECT 1\r\n{script}\r\nINCRBY n 5\r\nEXEC\r\nGET n");
    client.check(&transaction, &format!("{queued}*3\r\n+OK\r\n:1\r\n:5\r\n$1\r\n5\r\n")).await;

    // The watch stays on the key in database 1, even after selecting another database.
    client.check("WATCH n\r\nINCR n\r\nSELECT 2", "+OK\r\n:6\r\n+OK\r\n").await;
    let replies = "+OK\r\n+QUEUED\r\n*-1\r\n$1\r\n1\r\n";
    client.check("MULTI\r\nSELECT 0\r\nEXEC\r\nGET n", replies).await;
}

#[tokio::test]
async fn waiters_and_notifications_belong_to_their_database() {
    let backend = Single::new(1);
    let mut subscriber = Client::connect(&backend);
    subscriber.send(b"SUBSCRIBE __keyevent@3__:rpush\r\n").await;
    subscriber.expect("*3\r\n$9\r\nsubscribe\r\n$20\r\n__keyevent@3__:rpush\r\n:1\r\n").await;
    let mut worker = collections::blocked(&backend, "SELECT 3\r\nBLPOP jobs 0").await;

    let mut producer = Client::connect(&backend);
    producer.check("RPUSH jobs a\r\nRPUSH other a", ":1\r\n:1\r\n").await;
    producer.check("SELECT 3\r\nRPUSH jobs b", "+OK\r\n:1\r\n").await;
    worker.expect("+OK\r\n*2\r\n$4\r\njobs\r\n$1\r\nb\r\n").await;
    subscriber.expect("*3\r\n$7\r\nmessage\r\n$20\r\n__keyevent@3__:rpush\r\n$4\r\njobs\r\n").await;
}

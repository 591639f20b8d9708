// Operates and repairs clusters by following the status messages. Run it in a directory that has
// only the files from certificates.sh.

#include <atomic>
#include <cassert>
#include <chrono>
#include <filesystem>
#include <fstream>
#include <optional>
#include <thread>

#include <quorate.hpp>

using namespace std::chrono_literals;
using quorate::check;

// The replies are empty, so only a comparison of the states can detect a divergence.
struct Text : quorate::InMemory {
    std::string text;
    std::atomic<bool> is_faulty{false};
    std::atomic<uint64_t> poisoned_slot{0}, last_slot{0};

    std::string apply(const quorate::Context &context, std::string_view more) override {
        if (more == "poison") {
            poisoned_slot = context.slot;
            throw std::runtime_error("injected");
        }
        last_slot = context.slot;
        text += is_faulty.exchange(false) ? "?" : more;
        return "";
    }
    std::string query(const quorate::Context &, std::string_view) const override { return text; }
    Save freeze() const override {
        return [text = text](quorate_writer *out, uint32_t) { quorate::write(out, text); };
    }
    void restore(quorate_reader *input, uint32_t) override { text = quorate::read(input, 100); }
    uint32_t checkpoint_format() const override { return 1; }
};

static std::string address(int id) { return "127.0.0.1:" + std::to_string(7350 + id); }

static quorate::Options options(const std::string &cluster, int id, int members) {
    quorate::Options options(id);
    for (int member = 1; member <= members; member++) options.add_member(member, address(member));
    options.set("directory", cluster + std::to_string(id)).set("storage_backend", "emulated");
    options.set("segment_bytes", "1MiB").set("request_timeout", "60s");
    options.set("election_timeout", "1s");
    return options;
}

template <class Machine> struct Node {
    Machine machine;
    quorate::Replica replica;
    quorate::Queue queue;

    explicit Node(const quorate_options *options) : replica(options, machine), queue(replica) {}

    // Starts a request with a C function, and waits for it.
    template <class Function, class... Arguments>
    quorate_completion request(Function function, Arguments... with) {
        check(function(queue, with..., 0));
        return queue.wait();
    }
    template <class... Arguments> void run(Arguments... with) { quorate::reply(request(with...)); }
    void propose(std::string_view command) { run(quorate_propose, command.data(), command.size()); }
    std::string query() { return std::string(quorate::reply(request(quorate_query, "", 0))); }

    void await_status(const std::string &expected) {
        auto deadline = std::chrono::steady_clock::now() + 60s;
        while (replica.status().find(expected) == std::string::npos) {
            if (std::chrono::steady_clock::now() > deadline) {
                throw std::runtime_error("no " + expected + " in " + replica.status());
            }
            std::this_thread::sleep_for(10ms);
        }
    }
};

static void rebuild_after_silent_divergence() {
    Node<Text> first(options("rebuild", 1, 3)), second(options("rebuild", 2, 3)),
        third(options("rebuild", 3, 3));
    first.run(quorate_init);
    assert(third.request(quorate_rebuild).code == QUORATE_INVALID);

    third.machine.is_faulty = true;
    first.propose("a");
    assert(third.query() == "?");
    first.run(quorate_checkpoint);
    third.await_status("rebuild it from a peer");

    third.run(quorate_rebuild);
    third.await_status("\"problem\":null");
    assert(third.query() == "a");
}

static quorate::Options tls_options(int id) {
    auto with_tls = options("tls", id, id);
    with_tls.set("tls_certificate", "replica.crt").set("tls_key", "replica.key");
    with_tls.set("tls_ca", "ca.crt");
    return with_tls;
}

static void learner_joins_over_tls() {
    Node<Text> voter(tls_options(1));
    voter.run(quorate_init);
    voter.propose("a");
    {
        Node<Text> plaintext(options("plaintext", 2, 2));
        voter.run(quorate_add_learner, 2, address(2).c_str());
        plaintext.await_status("TLS");
    }

    Node<Text> learner(tls_options(2));
    assert(learner.query() == "a");
    // This always fails for one of two voters.
    learner.run(quorate_safe_to_stop);
    voter.run(quorate_add_member, 2, address(2).c_str());
    learner.run(quorate_barrier);
    check(quorate_queue_set_timeout(learner.queue, 200));
    assert(learner.request(quorate_safe_to_stop).code == QUORATE_QUORUM_AT_RISK);
}

static void bad_tls_options_fail() {
    for (auto [name, file] : {std::pair{"tls_key", "ca.key"}, {"tls_ca", "ca.key"}}) {
        try {
            Node<Text> node(tls_options(1).set(name, file));
            assert(false);
        } catch (const quorate::Error &error) {
            assert(std::string(error.what()).find(file) != std::string::npos);
        }
    }
    try {
        Node<Text> node(options("tls", 1, 1).set("tls_ca", "ca.crt"));
        assert(false);
    } catch (const quorate::Error &error) {
        assert(error.code == QUORATE_INVALID);
    }
}

static void raise_limit_and_skip_slot() {
    std::optional<Node<Text>> node(options("skip", 1, 1).set("command_bytes_max", "64"));
    node->run(quorate_init);
    node->propose("a");
    const std::string large(65, 'a');
    assert(quorate_propose(node->queue, large.data(), large.size(), 0) == QUORATE_TOO_LARGE);
    node->run(quorate_set_command_bytes_max, 4);
    assert(quorate_propose(node->queue, "poison", 6, 0) == QUORATE_TOO_LARGE);
    node->run(quorate_set_command_bytes_max, 100);
    assert(node->request(quorate_propose, "poison", 6).code == QUORATE_OUTCOME_UNKNOWN);
    node->await_status("skip its slot");

    uint64_t slot = node->machine.poisoned_slot;
    node->await_status("slot " + std::to_string(slot));
    assert(quorate_skip_slot("skip1", slot) == QUORATE_IO);
    node.reset();
    check(quorate_skip_slot("skip1", slot));
    node.emplace(options("skip", 1, 1));
    assert(node->query() == "a");
}

static void recover_from_quorum_loss() {
    {
        Node<Text> first(options("lost", 1, 3)), second(options("lost", 2, 3)),
            third(options("lost", 3, 3));
        first.run(quorate_init);
        first.propose("a");
    }
    const char *majority[] = {"lost1", "lost2", nullptr}, *survivor[] = {"lost1", nullptr};
    assert(quorate_recover(majority, 1) == QUORATE_INVALID);
    assert(quorate_recover(survivor, 0) == QUORATE_INVALID);
    check(quorate_recover(survivor, 1));

    Node<Text> first(options("lost", 1, 3));
    first.propose("b");
    assert(first.query() == "ab");
}

static void replay_to_before_a_mistake() {
    quorate_target mistake{};
    {
        Node<Text> node(options("undo", 1, 1));
        node.run(quorate_init);
        node.propose("a");
        node.propose("!");
        mistake.slot = node.machine.last_slot;
        mistake.before_number = 1;
        node.propose("b");
        node.propose("c");
    }
    Text newest, earlier, loaded;
    quorate::replay(newest, {"undo1"});
    assert(newest.text == "a!bc");
    quorate::replay(earlier, {"undo1"}, mistake, "undo.backup");
    assert(earlier.text == "a");
    quorate::load_backup(loaded, "undo.backup");
    assert(loaded.text == "a");

    std::filesystem::resize_file("undo.backup", 100);
    try {
        quorate::load_backup(loaded, "undo.backup");
        assert(false);
    } catch (const quorate::Error &error) {
        assert(error.code == QUORATE_IO);
    }
}

// A database in a global variable, which outlives its replicas.
struct Database {
    std::string text, position;
} static database;

struct StoredText : quorate::OnDisk {
    std::string text = database.text;

    std::string apply(const quorate::Context &, std::string_view more) override {
        return text += more;
    }
    std::string query(const quorate::Context &, std::string_view) const override { return text; }
    std::string scratch_directory() const override { return "scratch"; }
    void commit(std::string_view position) override { database = {text, std::string(position)}; }
    std::string position() override { return database.position; }
    void sync() override {}
    Snapshot freeze() override {
        return [copy = database](const char *directory) {
            std::filesystem::create_directory(directory);
            std::ofstream(std::string(directory) + "/all") << copy.text << '\n' << copy.position;
        };
    }
    void install(const char *directory) override {
        std::ifstream file(std::string(directory) + "/all");
        std::getline(file, text);
        database = {text, {std::istreambuf_iterator<char>(file), {}}};
    }
};

static void rescue_storage_without_log() {
    {
        Node<StoredText> node(options("stored", 1, 1));
        node.run(quorate_init);
        node.propose("a");
        // A snapshot commits first.
        node.run(quorate_backup, "unused.backup");
    }
    StoredText storage;
    quorate::backup_storage(storage, "rescued.backup");

    database = {};
    check(quorate_restore(options("rescued", 1, 1), "rescued.backup"));
    Node<StoredText> node(options("rescued", 1, 1));
    node.run(quorate_init);
    assert(node.query() == "a");
}

int main() {
    rebuild_after_silent_divergence();
    learner_joins_over_tls();
    bad_tls_options_fail();
    raise_limit_and_skip_slot();
    recover_from_quorum_loss();
    replay_to_before_a_mistake();
    rescue_storage_without_log();
}

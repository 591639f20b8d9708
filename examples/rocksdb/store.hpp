// RocksDB as a replicated state machine. docs/library/rocksdb.md explains it.

#pragma once

#include <fcntl.h>
#include <unistd.h>

#include <cstdio>
#include <filesystem>
#include <fstream>
#include <system_error>

#include <quorate.hpp>
#include <rocksdb/db.h>
#include <rocksdb/utilities/write_batch_with_index.h>

// The test builds an older release too, to try a rolling upgrade.
#ifndef NEWEST_VERSION
#define NEWEST_VERSION 2
#endif

namespace fs = std::filesystem;

// Removes the first word from `text` and returns it.
inline std::string_view take_word(std::string_view &text, char separator = ' ') {
    auto word = text.substr(0, text.find(separator));
    text.remove_prefix(std::min(text.size(), word.size() + 1));
    return word;
}

class Store final : public quorate::OnDisk {
public:
    explicit Store(const std::string &home) : home_(home), path_(home + "/db") {
        fs::create_directories(path_);
        sync_home();
        open();
    }

    uint32_t newest_version() const noexcept override { return NEWEST_VERSION; }

    std::string apply([[maybe_unused]] const quorate::Context &context,
                      std::string_view command) override {
        auto verb = take_word(command);
        auto key = take_word(command);
        if (key.empty()) return "error: the key is missing";
        if (verb == "put") check(batch_.Put(key, command));
        else if (verb == "append") check(batch_.Put(key, get(key).append(command)));
        else if (verb == "delete") check(batch_.Delete(key));
#if NEWEST_VERSION >= 2
        // Until version 2 is active, this must be an unknown command, as in the previous release.
        else if (verb == "prepend" && context.version >= 2)
            check(batch_.Put(key, std::string(command) + get(key)));
#endif
        else return "error: unknown command";
        return "ok";
    }

    std::string query(const quorate::Context &, std::string_view key) const override {
        return get(take_word(key));
    }

    void commit(std::string_view position) override {
        check(batch_.Put(POSITION, position));
        check(db_->Write({}, batch_.GetWriteBatch()));
        batch_.Clear();
    }

    void sync() override { check(db_->SyncWAL()); }

    std::string position() override { return get(POSITION); }

    std::string scratch_directory() const override { return home_ + "/scratch"; }

    Snapshot freeze() override {
        // Keep compactions from deleting the files until the snapshot is released.
        check(db_->DisableFileDeletions());
        std::shared_ptr<rocksdb::DB> pin(db_.get(), [](auto db) { db->EnableFileDeletions(false); });

        // List the write-ahead log too, instead of waiting for a flush.
        rocksdb::LiveFilesStorageInfoOptions options;
        options.wal_size_for_flush = UINT64_MAX;
        std::vector<rocksdb::LiveFileStorageInfo> files;
        check(db_->GetLiveFilesStorageInfo(options, &files));

        return [pin, files](const fs::path &directory) {
            fs::create_directory(directory);
            for (const auto &file : files) {
                auto from = fs::path(file.directory) / file.relative_filename;
                auto to = directory / file.relative_filename;
                if (!file.replacement_contents.empty()) {
                    write_file(to, file.replacement_contents);
                } else if (file.trim_to_size) {
                    // This file is still growing, and its end belongs to later commits.
                    fs::copy_file(from, to);
                    fs::resize_file(to, file.size);
                } else {
                    fs::create_hard_link(from, to);
                }
            }
        };
    }

    void install(const char *directory) override {
        batch_.Clear();
        db_.reset();
        if (renameat2(AT_FDCWD, directory, AT_FDCWD, path_.c_str(), RENAME_EXCHANGE) != 0)
            throw std::system_error(errno, std::generic_category(), "cannot replace " + path_);
        sync_home();
        open();
    }

private:
    // This can't collide with a user's key, because those never contain a space.
    static constexpr char POSITION[] = " position";

    static void check(const rocksdb::Status &status) {
        if (!status.ok()) throw std::runtime_error(status.ToString());
    }

    static void write_file(const fs::path &path, const std::string &contents) {
        if (!(std::ofstream(path) << contents << std::flush))
            throw std::system_error(errno, std::generic_category(), "cannot write " + path.string());
    }

    void open() {
        rocksdb::Options options;
        options.create_if_missing = true;
        rocksdb::DB *db;
        check(rocksdb::DB::Open(options, path_, &db));
        db_.reset(db);
    }

    void sync_home() const {
        int fd = ::open(home_.c_str(), O_RDONLY | O_CLOEXEC);
        int error = fd < 0 || fsync(fd) != 0 ? errno : 0;
        if (fd >= 0) close(fd);
        if (error) throw std::system_error(error, std::generic_category(), "cannot sync " + home_);
    }

    // Sees uncommitted changes too. A missing key has an empty value.
    std::string get(std::string_view key) const {
        std::string value;
        auto status = batch_.GetFromBatchAndDB(db_.get(), rocksdb::ReadOptions(), key, &value);
        if (!status.IsNotFound()) check(status);
        return value;
    }

    std::string home_, path_;
    std::unique_ptr<rocksdb::DB> db_;
    // The changes since the last commit. Mutable because RocksDB's lookup method isn't const.
    mutable rocksdb::WriteBatchWithIndex batch_{rocksdb::BytewiseComparator(), 0, true};
};

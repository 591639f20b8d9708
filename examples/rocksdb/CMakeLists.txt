cmake_minimum_required(VERSION 3.16)
project(replicated_rocksdb CXX)

find_package(PkgConfig REQUIRED)
pkg_check_modules(QUORATE REQUIRED IMPORTED_TARGET quorate)
pkg_check_modules(ROCKSDB REQUIRED IMPORTED_TARGET rocksdb)

add_executable(kv main.cpp)
target_compile_features(kv PRIVATE cxx_std_17)
target_link_libraries(kv PRIVATE PkgConfig::QUORATE PkgConfig::ROCKSDB)

// Searches the built book as its pages do: each term must lead to its page first.
// Usage: node .ci/search.js target/book
const fs = require('fs');
const path = require('path');

const expected = {
    'fsync': 'guarantees.html',
    'bootstrap': 'deploy.html',
    'failover': 'failures.html',
    'membership': 'membership.html',
    'backup': 'backup.html',
    'upgrade': 'upgrade.html',
    'disaster recovery': 'recovery.html',
    'quorum loss': 'recovery.html',
    'password': 'security.html',
    'lock': 'locks.html',
    'TLS': 'tls.html',
    'latency': 'latency.html',
};

const book = path.resolve(process.argv[2]);
const file = (name) => path.join(book, fs.readdirSync(book).find((file) => file.startsWith(name)));
const elasticlunr = require(file('elasticlunr-'));
globalThis.window = { search: {} };
require(file('searchindex-'));
const { doc_urls: urls, index, search_options: options } = window.search;
const search = elasticlunr.Index.load(index);

for (const [term, page] of Object.entries(expected)) {
    const found = search.search(term, options).slice(0, 3).map((result) => urls[result.ref]);
    if (!found[0]?.startsWith(page)) {
        console.log(`FAILED: "${term}" leads to ${found.join(', ')}, not to ${page}`);
        process.exitCode = 1;
    }
}

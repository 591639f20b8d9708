// Tests the built book's search index. For each term, the expected page must be the first result.
// Usage: node .ci/search.js target/book
const fs = require('fs');
const path = require('path');

const expected = {
    'fsync': 'reference/guarantees.html',
    'bootstrap': 'operating/deploy.html',
    'failover': 'operating/recovery.html',
    'membership': 'operating/membership.html',
    'backup': 'operating/backup.html',
    'upgrade': 'operating/upgrade.html',
    'disaster recovery': 'operating/recovery.html',
    'quorum loss': 'operating/recovery.html',
    'password': 'operating/security.html',
    'lock': 'server/locks.html',
    'TLS': 'operating/security.html',
    'latency': 'library/latency.html',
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

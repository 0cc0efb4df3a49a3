// The keys as a tree. It asks for one level when that is opened, 100 rows at a time, however many keys there are.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Copy, bytes, plural, short, shown, toKey } from './ui.js';

let levels = {}, unfolded = new Set();      // What was loaded and open stays so while one looks at other pages.
/** A key may end with a slash, and so be named like the level around it. */
const name = ({ key, folder }) => `${folder ? 'level' : 'key'} ${key}`;
const label = ({ key, prefix }) => shown(key.slice(prefix.length)) || '(the prefix itself)';
/** The accessible name. Screen readers do not get the column heads, so the numbers need their units. */
const spoken = row => `${label(row)}, ${row.folder ? `${plural(row.keys, 'key')}, ` : ''}${bytes(row.size)}`;

/** Unfolds the levels above a key; the next refresh loads them. */
export function reveal(key) {
    for (let i = 1; (i = key.indexOf('/', i) + 1);) unfolded.add(key.slice(0, i));
}

/** Drops what was loaded and open, which the next user may have no permission to read. */
export function forgetTree() {
    levels = {};
    unfolded = new Set();
}

export function Tree({ selected }) {
    const [, draw] = useState(0), [at, move] = useState(null), tree = useRef();
    const load = async (prefix, next) => {
        const loaded = levels;              // A response that arrives after forgetTree() is dropped, too.
        try {
            const part = await api.level(prefix, 'name', next);
            loaded[prefix] = { ...part, rows: next ? [...loaded[prefix].rows, ...part.rows] : part.rows };
        } catch (problem) { loaded[prefix] = { rows: [], problem }; }
        draw(n => n + 1);
    };
    const refresh = async () => {           // Also opens the way to the key in the address.
        reveal(selected);
        await Promise.all(['', ...unfolded].map(prefix => load(prefix)));
        setTimeout(() => tree.current?.querySelector('[aria-selected=true]')?.scrollIntoView({ block: 'nearest' }));
    };
    useEffect(() => { refresh(); addEventListener('again', refresh); return () => removeEventListener('again', refresh); }, []);

    const fold = ({ key }, open) => { unfolded[open ? 'add' : 'delete'](key); if (open) load(key); draw(n => n + 1); };
    const rows = [], walk = (prefix, depth, level = levels[prefix]) => {
        if (!level) return rows.push({ id: `wait ${prefix}`, depth, note: 'Loading …' });
        for (const row of level.rows) {
            rows.push({ ...row, id: name(row), prefix, depth });
            if (row.folder && unfolded.has(row.key)) walk(row.key, depth + 1);
        }
        if (level.problem) rows.push({ id: `problem ${prefix}`, depth, note: level.problem.message });
        if (level.next) {
            rows.push({ id: `more ${prefix}`, prefix, depth, note: `Show more (${plural(level.left, 'key')} remaining), or use search`,
                more: () => load(prefix, level.next) });
        }
    };
    walk('', 0);

    const current = rows.find(row => row.id === (at ?? `key ${selected}`)) || rows[0], i = rows.indexOf(current);
    const go = row => { if (row) { move(row.id); setTimeout(() => tree.current.querySelector('[tabindex="0"]').focus()); } };
    const act = row => row.more ? row.more() : row.folder ? fold(row, !unfolded.has(row.key)) : row.keys && (location.hash = toKey(row.key));
    const keys = {
        ArrowDown: () => go(rows[i + 1]), ArrowUp: () => i ? go(rows[i - 1]) : document.querySelector('#search').focus(),
        Home: () => go(rows[0]), End: () => go(rows.at(-1)), Enter: () => act(current), ' ': () => act(current),
        ArrowRight: () => current.folder && !unfolded.has(current.key) ? fold(current, true) : go(rows[i + 1]),
        ArrowLeft: () => current.folder && unfolded.has(current.key) ? fold(current, false) : go(rows.find(row => row.id === `level ${current.prefix}`)),
    };
    const press = event => { if (keys[event.key] && !event.ctrlKey && !event.altKey) { event.preventDefault(); keys[event.key](); } };

    if (levels['']?.rows.length === 0 && !levels[''].problem) {
        return html`<div class="none"><p>No keys yet. Choose “New key”, or run:</p><p><${Copy} text="etcdctl put greeting hello" /></p></div>`;
    }
    return html`<p class="heads" aria-hidden="true"><span>Name</span><span>Keys</span><span>Size</span></p>
        <div class="tree" role="tree" aria-label="Keys" ref=${tree} onKeyDown=${press}>${rows.map(row => html`
            <div role="treeitem" key=${row.id} aria-level=${row.depth + 1} aria-selected=${row.id === `key ${selected}`}
                aria-expanded=${row.folder ? unfolded.has(row.key) : null} tabindex=${row === current ? 0 : -1}
                aria-label=${row.note || spoken(row)} style=${{ '--depth': row.depth }} onClick=${() => { move(row.id); act(row); }}>
                ${row.note ? html`<span class="note">${row.note}</span>` : html`
                    <span class="name" title=${shown(row.key)}>${label(row)}</span>
                    <span title=${row.folder ? plural(row.keys, 'key') : ''}>${row.folder && short(row.keys)}</span><span>${bytes(row.size)}</span>`}
            </div>`)}</div>`;
}

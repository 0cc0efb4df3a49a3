// What fills the database: what the file consists of and how each part is got rid of, then who wrote it.
import { html, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Quotas } from './clients.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { Ago, Bar, Choice, Icon, KeyLink, bytes, count, plural, short, shown, toKey, toSpace } from './ui.js';

const Prefix = ({ name, text = name }) => html`<a class="name" href=${toSpace(name)}>${shown(text)}</a>`;

export function Space({ argument: prefix }) {
    const answer = useAnswer(api.space, [], INTERVAL);
    // A tenant may not see the whole database, but its own quotas.
    if (answer.error?.code === 'denied') return html`<${Quotas} />${show(answer)}`;
    return show(answer, ({ largest, size, quota, live, history, keys, compacted }) => {
        const parts = [
            ['live', live, 'Keys', `${short(keys)} keys, current values only`],
            ['history', history, 'History', compacted.revision ? html`values superseded since revision ${count(compacted.revision)}
                (<${Ago} time=${compacted.time} />); the next compaction reclaims this space` : 'superseded values; a compaction reclaims this space'],
            ['free', Math.max(0, quota - size), 'Free', quota ? 'until the quota is reached and writes are rejected' : 'no quota is set']];
        return html`<section class="whole">
                <h1>${quota > 0 && size > .8 * quota && html`<${Icon} of="warning" />`}${bytes(size)} ${quota > 0 && `of ${bytes(quota)} `}used</h1>
                ${largest.prefix && html`<p>The largest share, ${bytes(largest.size)}, is under <${Prefix} name=${largest.prefix} /></p>`}
                <${Bar} parts=${parts.map(([kind, part]) => [kind, part / (quota || size || 1)])} label="Database usage" />
                <dl>${parts.map(([kind, size, name, more]) => html`<div>
                    <dt><i class="patch ${kind}"></i>${name} <b>${bytes(size)}</b></dt><dd>${more}</dd></div>`)}</dl>
            </section>
            <${Quotas} />
            ${keys || history ? html`<${Prefixes} key=${prefix} prefix=${prefix} />
                <${Top} key=${`top ${prefix}`} prefix=${prefix} />`
                : html`<p class="quiet">No keys yet.</p>`}`;
    });
}

const SORTS = { size: 'Size', history: 'History', keys: 'Keys', changes: 'Changes' };
const measure = (row, sort) => sort === 'size' ? row.size + row.history : row[sort];

/** The rows of a level, and below each that holds a tenth of all, those of the next level: the answer without clicking. */
async function unfold(prefix, sort, depth = 0, all) {
    const { rows, left, total } = await api.level(prefix, sort), first = rows.slice(0, 12);
    const whole = all || measure(total, sort) || 1, share = row => measure(row, sort) / whole;
    const parts = await Promise.all(first.filter(row => !depth || share(row) > .02).map(async row => {
        const below = row.folder && share(row) >= .1 ? (await unfold(row.key, sort, depth + 1, whole)).rows : [];
        return [{ ...row, name: row.key.slice(prefix.length), depth, share: share(row) }, ...below];
    }));
    return { sort, total, rows: parts.flat(), left: left + rows.slice(first.length).reduce((keys, row) => keys + row.keys, 0) };
}

function Prefixes({ prefix }) {
    const [sort, by] = useState('size'), answer = useAnswer(() => unfold(prefix, sort), [sort], 0);
    const steps = [...prefix.matchAll(/.[^/]*\/?/gs)].map(({ 0: step, index }) => [prefix.slice(0, index + step.length), step]);
    const bar = ({ share, size, history }, sort) => sort === 'size'
        ? [['live', share * size / (size + history)], ['history', share * history / (size + history)]] : [[sort === 'history' ? 'history' : 'live', share]];
    return html`<section class="prefixes"><h2>By prefix</h2>
        <p class="tools"><span><a href="#space">All keys</a>${' '}${steps.map(([name, step]) => html`<${Prefix} name=${name} text=${step} />`)}</span>
            <${Choice} label="Sort by" options=${SORTS} value=${sort} choose=${by} /></p>
        ${show(answer, ({ rows, left, sort, total }) => html`${prefix && html`<p>${short(total.keys)} keys, ${bytes(total.size)} in total,
                with ${bytes(total.history)} of history from ${short(total.changes)} changes</p>`}<table>
            <thead><tr><th>Name</th><th class="graph">Share of ${sort === 'size' ? 'size and history' : SORTS[sort].toLowerCase()}</th>
                <th>Size</th><th>History</th><th>Keys</th><th title="since the last compaction">Changes</th></tr></thead>
            <tbody>${rows.map(row => html`<tr>
                <th scope="row" style=${{ '--depth': row.depth }}><a class="name" href=${row.folder ? toSpace(row.key) : toKey(row.key)}>${shown(row.name)}</a></th>
                <td class="graph"><${Bar} parts=${bar(row, sort)} label="${Math.round(row.share * 100)} %" /></td>
                <td>${bytes(row.size)}</td><td>${bytes(row.history)}</td>
                <td title=${count(row.keys)}>${short(row.keys)}</td><td title=${count(row.changes)}>${short(row.changes)}</td></tr>`)}</tbody></table>
            ${left > 0 && html`<p class="quiet">and ${plural(left, 'key')} more, not shown</p>`}`)}</section>`;
}

function Top({ prefix }) {
    const answer = useAnswer(() => api.top(prefix), [prefix], 0);
    return [['size', 'Largest keys, with their history', bytes], ['changes', 'Most modified keys', n => plural(n, 'time')]].map(([by, title, write]) => html`
        <section class="top"><h2>${title}</h2>${show(answer, ({ [by]: rows }) => rows.length
            ? html`<ol>${rows.map(({ key, value }) => html`<li><${KeyLink} name=${key} /><span>${write(value)}</span></li>`)}</ol>`
            : html`<p class="quiet">No notable keys.</p>`)}</section>`);
}

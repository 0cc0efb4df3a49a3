// What the pages share: words for numbers and times, and small parts.
import { html, useEffect, useReducer, useState } from './lib/htm-preact.js';
import { serverTime } from './api.js';

export const Failure = ({ problem, again }) => html`<div class="failure" role="alert">
    <p><${Icon} of="warning" /><b>${problem.message}</b></p>
    ${problem.fix && html`<p><${Fix} text=${problem.fix} /></p>`}
    ${again && problem.code !== 'denied' && html`<button type="button" onClick=${again}>Try again</button>`}</div>`;

const SHAPES = { ok: 'M2.5 8.5l3.5 3.5 7.5-8', no: 'M4 4l8 8M12 4l-8 8', warning: 'M8 1.8L15 14H1zM8 6v4M8 11.6v1',
    critical: 'M5 1.5h6L14.5 5v6L11 14.5H5L1.5 11V5zM5.5 5.5l5 5M10.5 5.5l-5 5',
    notice: 'M8 1.5a6.5 6.5 0 100 13 6.5 6.5 0 000-13zM8 7v4.5M8 4.2v1',
    trash: 'M2.5 4h11M6 4V2h4v2M4 4l.6 10h6.8L12 4M6.7 7v4M9.3 7v4' };
/** A different shape for each severity, so that colour only underlines it. */
export const Icon = ({ of }) => html`<svg class="icon ${of}" viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[of]} /></svg>`;

export const count = n => Math.round(n).toLocaleString('en');
export const plural = (n, thing) => `${count(n)} ${thing}${n === 1 ? '' : 's'}`;
export const short = n => n < 1e4 ? count(n) : n < 1e6 ? `${Math.round(n / 1e3)} k` : `${(n / 1e6).toFixed(1)} M`;
/** As etcdctl writes sizes: 1 kB is 1000 bytes. */
export const bytes = n => {
    const units = ['B', 'kB', 'MB', 'GB', 'TB'], unit = n < 10 ? 0 : Math.min(4, Math.floor(Math.log10(n) / 3)), value = n / 1000 ** unit;
    return `${unit && value < 9.95 ? value.toFixed(1) : Math.round(value)} ${units[unit]}`;
};
export const span = seconds => {
    const [size, unit] = seconds < 120 ? [1, 's'] : seconds < 7200 ? [60, 'min'] : seconds < 172800 ? [3600, 'h'] : [86400, 'days'];
    return `${Math.round(seconds / size)} ${unit}`;
};
/** Draws the calling component again every second. */
export function useTick() {
    const [, tick] = useReducer(n => n + 1, 0);
    useEffect(() => { const timer = setInterval(tick, 1000); return () => clearInterval(timer); }, []);
}
/** How long ago, with the exact time on pointing at it. */
export function Ago({ time }) {
    useTick();
    if (!time) return html`<span title="Revisions have no timestamps; the server records approximate times for the last day.">earlier</span>`;
    const date = new Date(time), exact = date.toLocaleString('en-GB', { dateStyle: 'long', timeStyle: 'long' });
    const seconds = (serverTime() - time) / 1000;
    return html`<time dateTime=${date.toISOString()} title=${exact}>${seconds < 2 ? 'just now' : `${span(seconds)} ago`}</time>`;
}

/** Bytes as text if they are UTF-8, else null. */
export const text = value => {
    try { return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(value, c => c.charCodeAt(0))); } catch { return null; }
};
export const toBytes = string => Array.from(new TextEncoder().encode(string), b => String.fromCharCode(b)).join('');
/** A key's name for the eye: bytes that are no text, and characters that would hide or turn others, as \x… */
export const shown = key => (text(key) ?? key.replace(/[\x80-\xff]/g, escaped)).replace(/[\p{C}\p{Zl}\p{Zp}]/gu, escaped);
const escaped = c => '\\x' + c.codePointAt(0).toString(16).padStart(2, '0');
/** Bytes in an address, as a browser encodes the text that is typed there. */
const encoded = key => key.replace(/[^\w.~-]/g, c => '%' + c.charCodeAt(0).toString(16).toUpperCase().padStart(2, '0'));
export const toKey = key => '#keys/' + encoded(key), toSpace = prefix => '#space/' + encoded(prefix);
export const toLease = id => '#leases/' + id;
export const KeyLink = ({ name }) => html`<a class="name" href=${toKey(name)}>${shown(name)}</a>`;

/** A remedy: words, with `commands` that can be copied. */
export const Fix = ({ text }) => text.split('`').map((part, i) => i % 2 ? html`<${Copy} text=${part} />` : part);
export function Copy({ text, label = text }) {
    const [done, set] = useState(false);
    const copy = async () => {
        if (navigator.clipboard) await navigator.clipboard.writeText(text).catch(() => copyOldly(text));
        else copyOldly(text);
        set(true);
        setTimeout(set, 1500, false);
    };
    return html`<button type="button" class="copy" title="Copy" onClick=${copy}><code>${label}</code><i aria-live="polite">${done ? 'copied' : ''}</i></button>`;
}

/** Browsers give the clipboard only to pages that came over TLS. This older way works on all. */
function copyOldly(text) {
    const field = Object.assign(document.createElement('textarea'), { value: text });
    document.body.append(field);
    field.select();
    document.execCommand('copy');
    field.remove();
}

/** Parts of a whole, side by side: parts = [[class, share of 1], …] */
export const Bar = ({ parts, label }) => html`<span class="bar" role="img" aria-label=${label}>${
    parts.map(([kind, share]) => html`<i class=${kind} style=${{ width: `${Math.min(share, 1) * 100}%` }}></i>`)}</span>`;

/** A choice of one among few: options = { value: label }. */
export const Choice = ({ label, options, value, choose }) => html`<span class="choice" role="group" aria-label=${label}>${
    Object.entries(options).map(([key, name]) => html`<button aria-pressed=${key === value} onClick=${() => choose(key)}>${name}</button>`)}</span>`;

// The frame around the pages: address, navigation, and what holds on all of them: the login, a lost connection and a lost quorum.
import { html, render, useEffect, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Users } from './access.js';
import { Clients } from './clients.js';
import { Cluster, verdict } from './cluster.js';
import { mayDiscard } from './drafts.js';
import { Keys } from './keys.js';
import { Leases } from './leases.js';
import { Login, Who } from './login.js';
import { INTERVAL, refresh, useAnswer } from './requests.js';
import * as server from './server.js';
import { Space } from './space.js';
import { forgetTree } from './tree.js';
import { Ago, Icon } from './ui.js';

/** @type {Record<string, [string, unknown]>} */
const PAGES = { cluster: ['Cluster', Cluster], keys: ['Keys', Keys], space: ['Space', Space], users: ['Users', Users], leases: ['Leases', Leases],
    clients: ['Clients', Clients] };
const OVERVIEW_INTERVAL = 2000;

/** @returns {{ page: string, argument: string }} The address is #page/argument, so that a page or a key can be sent to a colleague. */
function place() {
    const [, page = '', argument = ''] = /^#?([^/]*)\/?(.*)$/.exec(location.hash) ?? [];
    // Keys are bytes, which decodeURIComponent() would take for UTF-8.
    const decoded = argument.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
    return { page: Object.hasOwn(PAGES, page) ? page : 'cluster', argument: decoded };
}

/** @param {KeyboardEvent} event */
function searchOnSlash(event) {
    if (event.key !== '/' || event.ctrlKey || event.metaKey || /INPUT|TEXTAREA|SELECT/.test(/** @type {Element} */ (event.target).tagName)) return;
    event.preventDefault();
    if (place().page !== 'keys') location.hash = '#keys';
    setTimeout(() => document.getElementById('search')?.focus(), 50);
}

/** @returns {unknown} */
function Console() {
    const [{ page, argument }, go] = useState(place), [needsLogin, setNeedsLogin] = useState(false), [isSwitching, setSwitching] = useState(false);
    // Each change of the user drops what only the previous one may read.
    const [visit, setVisit] = useState(0);
    const overview = useAnswer(api.overview, [visit], OVERVIEW_INTERVAL), session = useAnswer(server.session, [visit], INTERVAL).data;
    const state = overview.data && verdict(overview.data), clusterId = overview.data?.clusterId, isLost = overview.error?.code === 'unreachable';
    useEffect(() => {
        let address = location.href;
        addEventListener('hashchange', () => {
            if (location.href === address) return;
            if (!mayDiscard()) return history.pushState(null, '', address);
            address = location.href;
            go(place());
        });
        addEventListener('login', () => setNeedsLogin(true));
        addEventListener('keydown', searchOnSlash);
    }, []);
    useEffect(() => {
        const mark = isLost ? '✕ ' : state && state.level !== 'ok' ? '▲ ' : '';
        document.title = mark + [PAGES[page][0], session?.member, clusterId ? `etcd cluster ${clusterId}` : 'etcd'].filter(Boolean).join(' – ');
    });
    /** @type {(isOther: boolean) => void} */
    const entered = isOther => {
        if (isOther) {
            forgetTree();
            setVisit(visit + 1);
        }
        setNeedsLogin(false);
        setSwitching(false);
        refresh();
    };
    // Authentication has been disabled since.
    useEffect(() => { if (session?.authentication === false) setNeedsLogin(false); }, [session]);
    if (needsLogin && !overview.data) return html`<${Login} ...${session} entered=${entered} />`;

    const [, Page] = PAGES[page], isStale = isLost && overview.data, isCovered = needsLogin || isSwitching;
    /** @type {(event: Event) => void} */
    const skip = event => { event.preventDefault(); document.querySelector('main')?.focus(); };
    return html`
        <header inert=${isCovered}>
            <a class="skip" href="#content" onClick=${skip}>Skip to content</a>
            <span class="where"><b>etcd</b>${clusterId && html` cluster <span class="name">${clusterId}</span>`}${
                session && html`, member <b>${session.member}</b>`}</span>
            <nav aria-label="Pages">${Object.entries(PAGES).map(([id, [name]]) => html`
                <a href="#${id}" aria-current=${id === page ? 'page' : null}>${name}</a>`)}</nav>
            ${state && !overview.error && html`<a class="state" href="#cluster" title=${state.text}><${Icon} of=${state.level} />${state.short}</a>`}
            ${session?.user && html`<${Who} ...${session} switchUser=${() => setSwitching(true)} />`}
        </header>
        ${isStale ? html`<${Lost} member=${session?.member} ...${overview.data} />`
            : overview.data?.leader === null && page !== 'cluster' && html`<div class="banner"><${Icon} of="critical" />
                <p><b role="alert">This member has no quorum.</b> What it shows may be outdated, and writes cannot be confirmed. See the <a href="#cluster">Cluster page</a>.</p></div>`}
        <main inert=${isCovered} tabindex="-1" class="${page} ${isStale && 'stale'}">
            <${Page} key="${page} ${visit}" argument=${argument} overview=${overview} session=${session} /></main>
        ${isCovered && html`<div class="veil">
            <${Login} ...${session} isOverPage entered=${entered} cancel=${needsLogin ? undefined : () => setSwitching(false)} /></div>`}`;
}

/** @type {(properties: { member?: string, time: number, members: { name: string, url: string, role: string }[] }) => unknown} */
const Lost = ({ member, time, members }) => {
    const others = members.filter(({ name, role }) => name !== member && role !== 'down');
    return html`<div class="banner"><${Icon} of="critical" />
        <p><b role="alert">${member} is unreachable.</b> The data shown is from its last response, <${Ago} time=${time} />. Retrying every 2 s.
            ${others.length > 0 && html` Or switch to another member: ${others.map(({ name, url }) => html`<a href="${url}/console/${location.hash}">${name}</a> `)}`}
        </p></div>`;
};

render(html`<${Console} />`, document.body);

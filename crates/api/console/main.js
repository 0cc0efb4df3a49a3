// The frame around the pages: address, navigation, and what holds on all of them: login and a lost connection.
import { html, render, useEffect, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { Ago, Failure, Icon, useAnswer } from './ui.js';
import { Cluster, verdict } from './cluster.js';
import { Keys } from './keys.js';
import { forgetTree } from './tree.js';
import { Space } from './space.js';
import { Users, Leases } from './access.js';
import { Clients } from './clients.js';

const PAGES = { cluster: ['Cluster', Cluster], keys: ['Keys', Keys], space: ['Space', Space], users: ['Users', Users], leases: ['Leases', Leases],
    clients: ['Clients', Clients] };

/** The address is #page/argument, so that a page or a key can be sent to a colleague. */
const place = () => {
    const [, page, argument] = /^#?([^/]*)\/?(.*)$/.exec(location.hash);
    try {
        return { page: Object.hasOwn(PAGES, page) ? page : 'cluster', argument: decodeURIComponent(argument) };
    } catch {
        return { page: 'cluster', argument: '' };
    }
};

function Console() {
    const [{ page, argument }, go] = useState(place), [session, setSession] = useState({});
    const [login, needLogin] = useState(false), [lost, setLost] = useState(false);       // lost: the server does not answer
    const [switching, setSwitching] = useState(false), [switches, setSwitches] = useState(0);
    const overview = useAnswer(api.overview, [], 2000), state = overview.data && verdict(overview.data);
    const clusterId = overview.data?.clusterId;
    useEffect(() => {
        api.session().then(setSession, () => {});       // The overview fails for the same reason, and shows it.
        addEventListener('hashchange', () => go(place()));
        addEventListener('answered', () => setLost(false));
        addEventListener('problem', ({ detail }) => {
            if (detail.code === 'login') needLogin(true);
            if (detail.code === 'unreachable') setLost(true);
        });
        addEventListener('keydown', event => {
            if (event.key !== '/' || event.ctrlKey || event.metaKey || /INPUT|TEXTAREA|SELECT/.test(event.target.tagName)) return;
            event.preventDefault();
            if (place().page !== 'keys') location.hash = '#keys';
            setTimeout(() => document.querySelector('#search')?.focus(), 50);
        });
    }, []);
    useEffect(() => {
        const mark = lost ? '✕ ' : state && state.level !== 'ok' ? '▲ ' : '';
        const parts = [PAGES[page][0], session.member, clusterId ? `etcd cluster ${clusterId}` : 'etcd'];
        document.title = mark + parts.filter(Boolean).join(' – ');
    });
    const enter = now => {
        if (now.user !== session.user) {
            forgetTree();
            // Drops what only the previous user may read. Without one, authentication has just been enabled, and input is kept.
            if (session.user) { overview.forget(); setSwitches(switches + 1); }
        }
        setSession(now);
        needLogin(false);
        dispatchEvent(new Event('again'));
    };
    const switchTo = now => { setSwitching(false); setSwitches(switches + 1); enter(now); };
    if (login && !overview.data) return html`<${Login} member=${session.member} enter=${enter} />`;

    const [, Page] = PAGES[page], stale = lost && overview.data, covered = login || switching;
    const skip = event => { event.preventDefault(); document.querySelector('main').focus(); };
    return html`
        <header inert=${covered}>
            <a class="skip" href="#content" onClick=${skip}>Skip to content</a>
            <span class="where"><b>etcd</b>${clusterId && html` cluster <span class="name">${clusterId}</span>`}${
                session.member && html`, member <b>${session.member}</b>`}</span>
            <nav aria-label="Pages">${Object.entries(PAGES).map(([id, [name]]) => html`
                <a href="#${id}" aria-current=${id === page ? 'page' : null}>${name}</a>`)}</nav>
            ${state && !lost && html`<a class="state" href="#cluster" title=${state.text}><${Icon} of=${state.level} />${state.short}</a>`}
            ${session.user && html`<${Who} ...${session} switchUser=${() => setSwitching(true)} />`}
        </header>
        ${stale && html`<${Lost} member=${session.member} overview=${overview.data} />`}
        <main inert=${covered} tabindex="-1" class="${page} ${stale && 'stale'}">
            <${Page} key="${page} ${switches}" argument=${argument} overview=${overview} session=${session} /></main>
        ${login && html`<div class="veil"><${Login} again member=${session.member} enter=${enter} /></div>`}
        ${switching && !login && html`<div class="veil">
            <${Login} member=${session.member} enter=${switchTo} cancel=${() => setSwitching(false)} /></div>`}`;
}

/** A page cannot stop the browser from sending its certificate, so there is no logout then; but a token takes precedence over it. */
const Who = ({ user, byCertificate, switchUser }) => html`<span class="who"><b>${user}</b> ${byCertificate
    ? html`(client certificate) <button class="plain" onClick=${switchUser}>Switch user</button>`
    : html`(password) <button class="plain" onClick=${() => api.logout().then(() => location.reload())}>Log out</button>`}</span>`;

const Lost = ({ member, overview: { time, members } }) => html`<div class="banner"><${Icon} of="critical" />
    <p><b role="alert">${member} is unreachable.</b> The data shown is from its last response, <${Ago} time=${time} />.
        ${' '}Retrying every 2 s. Or switch to another member: ${members.filter(({ name, role }) => name !== member && role !== 'down').map(({ name, url }) => html`
            <a href="${url}/console/${location.hash}">${name}</a> `)}</p></div>`;

/** Also lies over the page when a login has run out, so that nothing typed is lost. cancel: given if logging in is optional. */
function Login({ again, member, enter, cancel }) {
    const [problem, set] = useState(null), [busy, setBusy] = useState(false);
    useEffect(() => document.querySelector('.login input').focus(), []);
    const submit = event => {
        event.preventDefault();
        const { name, password } = event.target.elements;
        setBusy(true);
        api.login(name.value, password.value).then(enter, error => { set(error); setBusy(false); password.select(); });
    };
    const dialog = (again || cancel) && { role: 'dialog', 'aria-modal': true };
    return html`<form class="login" onSubmit=${submit} onKeyDown=${event => event.key === 'Escape' && cancel?.()}
        ...${dialog} aria-labelledby="login">
        <h1 id="login">${again ? 'Your session has expired' : `Log in to etcd on ${member || 'this member'}`}</h1>
        <p>${again ? 'Log in again to continue. Unsaved input is preserved.' : 'Use the same user name and password as with etcdctl.'}</p>
        <label>User name<input name="name" autocomplete="username" required /></label>
        <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
        ${problem && html`<${Failure} problem=${problem} />`}
        <button class="main" disabled=${busy}>${busy ? 'Logging in …' : 'Log in'}</button>
        ${cancel ? html`<button type="button" onClick=${cancel}>Cancel</button>`
            : html`<p class="quiet">No password is required if the browser has a client certificate.</p>`}
    </form>`;
}

render(html`<${Console} />`, document.body);

// The last 10 minutes as curves. Pointing at one shows the same moment in all.
import { html, useEffect, useRef, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { count } from './ui.js';

const CURVES = [['Requests', '/s', count], ['Changes', '/s', count], ['Open watches', '', count],
    ['p99 fsync', 'ms', n => n.toFixed(n < 10 ? 1 : 0)]];
let rows = [];          // Stays while one looks at other pages.

export function Curves() {
    const [at, point] = useState(null);
    const answer = useAnswer(async () => rows = [...rows, ...await api.samples(rows.at(-1)?.[0] || 0)].slice(-121), [], INTERVAL);
    const row = rows[at ?? rows.length - 1];
    return html`<section class="curves"><h2>${at !== null && row ? `At ${new Date(row[0]).toLocaleTimeString('en-GB')}` : 'Last 10 minutes'}</h2>
        ${(answer.data || answer.error) && show(answer)}
        ${CURVES.map(([name, unit, write], i) => html`<figure><figcaption>${name} <b>${row ? write(row[i + 1]) : '–'}</b> ${unit}</figcaption>
            <${Curve} name=${name} times=${rows.map(row => row[0] / 1000)}
                values=${rows.map(row => row[i + 1])} point=${point} /></figure>`)}</section>`;
}

function Curve({ name, times, values, point }) {
    const place = useRef(), plot = useRef(), data = useRef();
    data.current = [times, values];
    useEffect(() => {
        const draw = () => {
            const { color, borderColor, outlineColor } = getComputedStyle(place.current);       // as the style sheet has them
            const axis = { stroke: outlineColor, font: '11px system-ui', ticks: { show: false } };
            plot.current?.destroy();
            plot.current = new uPlot({
                width: place.current.clientWidth, height: place.current.clientHeight, padding: [6, 14, 0, 0], legend: { show: false },
                cursor: { y: false, sync: { key: 'all' }, drag: { x: false } },
                scales: { x: { range: (_, low, high) => [high - 600, high] }, y: { range: (_, low, high) => [0, (high || 1) * 1.1] } },
                axes: [
                    { ...axis, size: 18, gap: 2, grid: { show: false }, splits: u => [u.scales.x.max - 300, u.scales.x.max], values: () => ['−5 min', 'now'] },
                    { ...axis, size: 40, gap: 4, space: 20, grid: { stroke: borderColor, width: 1 },
                        values: (_, ticks) => ticks.map(n => n >= 1000 ? `${n / 1000} k` : n) }],
                series: [{}, { stroke: color, width: 1.5, fill: color.replace('rgb(', 'rgba(').replace(')', ', .1)'), points: { show: false } }],
                hooks: { setCursor: [({ cursor }) => point(cursor.idx ?? null)] },
            }, data.current, place.current);
        };
        const dark = matchMedia('(prefers-color-scheme: dark)'), size = new ResizeObserver(draw);
        size.observe(place.current);
        dark.addEventListener('change', draw);
        return () => { size.disconnect(); dark.removeEventListener('change', draw); plot.current?.destroy(); };
    }, []);
    useEffect(() => plot.current?.setData(data.current), [times.at(-1)]);
    return html`<div class="plot" role="img" aria-label="${name} over the last 10 minutes" ref=${place}></div>`;
}

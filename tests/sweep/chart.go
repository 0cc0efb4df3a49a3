package main

import (
	"fmt"
	"html"
	"math"
	"strings"
)

// Sizes in pixels. A bar ends after three doublings.
const top, rowHeight, labelWidth, panelWidth, doubling, doublingsMax = 72, 16, 140, 210, 30, 3

var panels = []struct {
	title  string
	column int
}{{"CPU time per operation", cpuColumn}, {"Throughput", throughputColumn}, {"Peak memory", memoryColumn}}

// draw returns an SVG image with a bar for each ratio, on a logarithmic scale. Its own background makes it legible in any theme.
func draw(results []result) string {
	var svg strings.Builder
	add := func(format string, values ...any) { fmt.Fprintf(&svg, format+"\n", values...) }
	width, bottom := labelWidth+len(panels)*panelWidth, top+len(results)*rowHeight
	add(`<svg xmlns="http://www.w3.org/2000/svg" width="%d" viewBox="0 0 %[1]d %d" font-family="sans-serif" font-size="11">`, width, bottom+10)
	add(`<rect width="100%%" height="100%%" fill="white"/>`)
	add(`<text x="10" y="22" font-size="13">This server divided by etcd. Blue is better than etcd, orange is worse, and grey is within 10 %%.</text>`)
	for row, r := range results {
		y := top + row*rowHeight
		if row%2 == 0 {
			add(`<rect y="%d" width="100%%" height="%d" fill="#f3f3f3"/>`, y, rowHeight)
		}
		add(`<text x="10" y="%d">%s</text>`, y+12, html.EscapeString(r.name))
	}
	for i, panel := range panels {
		middle := labelWidth + i*panelWidth + panelWidth/2
		add(`<text x="%d" y="%d" text-anchor="middle" font-weight="bold">%s</text>`, middle, top-22, panel.title)
		for tick, label := range []string{"1/8", "1/4", "1/2", "etcd", "2", "4", "8"} {
			add(`<text x="%d" y="%d" text-anchor="middle" fill="#555">%s</text>`, middle+(tick-doublingsMax)*doubling, top-5, label)
		}
		for row, r := range results {
			y, ratio := top+row*rowHeight, r.first[panel.column]/r.last[panel.column]
			length := int(doubling * min(math.Abs(math.Log2(ratio)), doublingsMax))
			x, labelX, anchor, colour := middle, middle-5, "end", "#0072b2"
			if ratio < 1 {
				x, labelX, anchor = middle-length, middle+5, "start"
			}
			if math.Abs(ratio-1) <= 0.1 {
				colour = "#999"
			} else if (ratio < 1) == (panel.column == throughputColumn) {
				colour = "#d55e00"
			}
			add(`<rect x="%d" y="%d" width="%d" height="10" fill="%s"/><text x="%d" y="%d" text-anchor="%s">%.2f</text>`,
				x, y+3, length, colour, labelX, y+12, anchor, ratio)
		}
		add(`<path d="M%d %dV%d" stroke="#333"/>`, middle, top, bottom)
	}
	add(`</svg>`)
	return svg.String()
}

// Draws the memory map, which lays out the cluster's address space like a page of text. Addresses
// run from left to right and top to bottom. Each server is a paragraph, each allocation is a word,
// and a write is fresh ink that fades within seconds.
//
// The map consists of three stacked canvases, so that each is only redrawn when its own content
// changes: the allocations, the recent writes and mappings, and the selection outlines.

import { html, put } from './text.js'

/** The height of a full-size, labelled line of the map, and the gap below it, in pixels. */
const LINE = 27
const LINE_GAP = 3
const LABEL_HEIGHT = 14
const FONT = '500 11px system-ui, sans-serif'
const LETTER_WIDTH = 6.2

export class MemoryMap {
  #root
  #sheet
  #layers
  #colours = {}
  /**
   * Cache keys for the three canvases (allocations, recent writes, selection outlines). Each
   * serializes the inputs of the canvas's last drawing, so that we can skip an identical one.
   */
  #drawn
  #inked
  #framed
  #lines = []
  #width = 0
  #height = 0

  constructor(root, onResize) {
    this.#root = root
    this.#sheet = root.querySelector('.sheet')
    this.#layers = [...root.querySelectorAll('canvas')]
    new ResizeObserver(([{ contentRect }]) => {
      if (contentRect.width === this.#width) return
      this.#width = contentRect.width
      requestAnimationFrame(onResize)
    }).observe(this.#sheet)
  }

  /**
   * Redraws the canvases whose inputs have changed. In a large cluster, each server gets only one
   * thin line, except for the server `open`, which is expanded to show allocation names. With
   * `isZoomed`, we leave out the addresses that have never had memory.
   */
  draw({ live, allocations, open, selected, hovered, theme, isZoomed }) {
    if (!this.#width) return
    const servers = live.servers.map(server => [server.state, server.is_leader, server.has_memory])
    const sizes = live.servers.map(server => Math.min(server.map_bytes, isZoomed ? server.span_bytes : Infinity))
    const view = [this.#width, devicePixelRatio, theme, open]
    const drawn = JSON.stringify([view, live.k, allocations.revision, servers, sizes])
    if (drawn !== this.#drawn) {
      this.#drawn = drawn
      this.#inked = this.#framed = undefined
      this.#readColours()
      this.#label(live, this.#layOut(live, sizes, open))
      this.#drawMemory(live, allocations)
    }
    const inked = live.servers.map(({ heat, mapped }) => [heat, mapped.map(range => [range.addr, range.end])]).join()
    if (inked !== this.#inked) this.#drawInk(live)
    const framed = [selected?.addr, hovered?.addr].join()
    if (framed !== this.#framed) {
      const pen = this.#clear(2)
      for (const extent of hovered?.extents ?? []) this.#frame(pen, extent, 1)
      for (const extent of selected?.extents ?? []) this.#frame(pen, extent, 2)
    }
    this.#inked = inked
    this.#framed = framed
  }

  /** Returns the server and the address range under the mouse pointer, if any. */
  under({ clientX, clientY }) {
    const box = this.#sheet.getBoundingClientRect()
    const x = clientX - box.left
    const y = clientY - box.top
    const line = this.#lines.find(line => y >= line.y && y < line.y + line.height + (line.isWide ? LINE_GAP : 1))
    if (!line) return undefined
    const from = line.from + Math.max(0, x - 1) / line.scale
    return { server: line.server, from, to: from + 2 / line.scale }
  }

  /** Returns how many bytes are represented by the map line that contains `addr`. */
  lineBytes(addr) {
    return this.#width / this.#lines.findLast(line => line.from <= addr).scale
  }

  /**
   * Resolves the theme's CSS colour variables to RGB. A canvas doesn't understand `light-dark()`,
   * so we apply each colour to an element and read back the computed value.
   */
  #readColours() {
    for (const name of ['paper', 'text', 'soft', 'free', 'wash', 'wash-2', 'ink', 'trouble']) {
      this.#sheet.style.color = `var(--${name})`
      this.#colours[name] = getComputedStyle(this.#sheet).color
    }
  }

  /**
   * Computes the position and address range of each line of the map. Returns one band per server,
   * which is the vertical span that the server's lines occupy. `sizes` says how many bytes of each
   * server to show.
   */
  #layOut({ servers, k }, sizes, open) {
    const pitch = 460 / servers.length
    const isDense = servers.length > 9
    let y = 0
    this.#lines = []
    const bands = sizes.map((size, server) => {
      const isWide = !isDense || server === open
      const count = isDense ? (isWide ? 8 : 1) : Math.max(2, Math.min(8, Math.floor(pitch / 36)))
      const [height, gap] = isWide ? [LINE, LINE_GAP] : [Math.max(4, Math.min(20, Math.floor(pitch))), 1]
      const margin = isWide ? 8 : 0
      const top = (y += server ? margin : 0)
      for (let line = 0; line < count; line++, y += height + gap) {
        const from = server * k + (line / count) * size
        const to = server * k + ((line + 1) / count) * size
        this.#lines.push({ server, y, height, isWide, from, to, scale: this.#width / (to - from) })
      }
      this.#height = y - gap
      y += margin
      return { server, y: top, height: this.#height - top, isWide }
    })
    this.#sheet.style.height = `${this.#height}px`
    return bands
  }

  /**
   * Renders the server labels to the left of the map, and the replica status bars to its right. If
   * labels would overlap, those of expanded or unhealthy servers take priority.
   */
  #label({ servers, replicas }, bands) {
    const isImportant = band => band.isWide || servers[band.server].state !== 'serving'
    const isRegular = band => band.height >= LABEL_HEIGHT || band.server % 10 === 0
    const end = band => band.y + Math.max(LABEL_HEIGHT, band.height)
    const placed = []
    for (const band of [...bands.filter(isImportant), ...bands.filter(isRegular)]) {
      if (!placed.some(other => other.y < end(band) && band.y < end(other))) placed.push(band)
    }
    const label = ({ server: id, y, height, isWide }) => {
      const { state, is_leader, whole_copies } = servers[id]
      const isFine = state === 'serving'
      const copies = replicas > 1 && html`<span>${whole_copies} of ${replicas}<i> copies</i></span>`
      const text = isWide
        ? html`<b><i>Server </i>${id}</b> <span>${isFine && is_leader ? 'leader' : state}</span> ${copies}`
        : html`<b>${id}</b> ${!isFine && state}`
      const top = y + (isWide ? 3 : (height - LABEL_HEIGHT) / 2)
      return html`<button data-server="${id}" class="${!isFine && 'trouble'}" style="top:${top}px">${text}</button>`
    }
    const bar = id => {
      const missing = servers[id].is_rebuilding ? 'rebuilding' : 'gone'
      return html`<i class="${!servers[id].has_memory && missing}"></i>`
    }
    const bars = ({ server, y, height }) =>
      html`<span style="top:${y}px;height:${height}px">${servers[server].copies.map(bar)}</span>`
    put(this.#root.querySelector('.gutter'), placed.sort((a, b) => a.y - b.y).map(label))
    put(this.#root.querySelector('.copies'), bands.map(bars))
  }

  /** Clears a canvas, and returns its 2D context, scaled so that we can draw in CSS pixels. */
  #clear(layer) {
    const canvas = this.#layers[layer]
    const width = Math.round(this.#width * devicePixelRatio)
    const height = Math.round(this.#height * devicePixelRatio)
    if (canvas.width !== width || canvas.height !== height) Object.assign(canvas, { width, height })
    const pen = canvas.getContext('2d')
    pen.reset()
    pen.scale(devicePixelRatio, devicePixelRatio)
    return Object.assign(pen, { font: FONT, textBaseline: 'top', imageSmoothingEnabled: false })
  }

  #fill(pen, colour, ...rectangle) {
    pen.fillStyle = this.#colours[colour]
    pen.fillRect(...rectangle)
  }

  /** Clips an address range to one line of the map, and returns `[left, width]` in pixels. */
  #span(line, from, to) {
    const left = Math.max(0, (from - line.from) * line.scale)
    return [left, Math.min(this.#width, (to - line.from) * line.scale) - left]
  }

  #drawMemory(live, allocations) {
    const pen = this.#clear(0)
    const shades = this.#shades(allocations)
    this.#lines.forEach((line, row) => {
      pen.drawImage(shades, 0, row, shades.width, 1, 0, line.y, this.#width, line.height)
      for (let index = allocations.indexFrom(line.from); line.isWide && allocations.addr[index] < line.to; index++) {
        if (allocations.size[index] * line.scale >= 5) this.#drawWord(pen, line, allocations.get(index))
      }
      if (!live.servers[line.server].is_usable) this.#crossOut(pen, line)
    })
  }

  /**
   * Renders the map's background as an image with one pixel row per line. Each pixel is shaded
   * according to the fraction of its bytes that is allocated.
   */
  #shades(allocations) {
    const width = Math.ceil(this.#width)
    const [free, even, odd] = ['free', 'wash', 'wash-2'].map(name => this.#colours[name].match(/\d+/g).map(Number))
    const image = new ImageData(width, this.#lines.length)
    this.#lines.forEach((line, row) => {
      // Adjacent allocations alternate between two tones, so that they need no borders.
      const shares = [new Float32Array(width), new Float32Array(width)]
      for (let index = allocations.indexFrom(line.from); allocations.addr[index] < line.to; index++) {
        const left = (allocations.addr[index] - line.from) * line.scale
        const right = Math.min(width, left + allocations.size[index] * line.scale)
        for (let x = Math.max(0, Math.floor(left)); x < right; x++) {
          shares[index & 1][x] += Math.min(right, x + 1) - Math.max(left, x)
        }
      }
      for (let x = 0, at = row * width * 4; x < width; x++) {
        const share = shares[0][x] + shares[1][x]
        const tone = share && shares[1][x] / share
        // Start at 40% intensity, so that even a tiny allocation is visible.
        const depth = share && 0.4 + 0.6 * share
        for (let c = 0; c < 3; c++) image.data[at++] = free[c] + (even[c] + (odd[c] - even[c]) * tone - free[c]) * depth
        image.data[at++] = 255
      }
    })
    const canvas = new OffscreenCanvas(image.width, image.height)
    canvas.getContext('2d').putImageData(image, 0, 0)
    return canvas
  }

  /** Draws an allocation's right edge, its name, and a dotted underline if it is leased. */
  #drawWord(pen, line, { addr, end, name, isLeased }) {
    const [left, width] = this.#span(line, addr, end)
    if (end < line.to) this.#fill(pen, 'paper', Math.floor(left + width), line.y, 1, line.height)
    for (let x = 1; isLeased && x < width - 2; x += 4) this.#fill(pen, 'text', left + x, line.y + LINE - 2, 2, 2)
    const room = Math.floor((width - 10) / LETTER_WIDTH)
    // If an allocation spans several lines, we repeat its name only on a server's first line, or if
    // there was little room for the name on the allocation's first line.
    const isFirst = (line.from - addr) * line.scale < 60 || this.#lines.find(one => one.server === line.server) === line
    if (room < 3 || !isFirst) return
    pen.fillStyle = this.#colours.text
    pen.fillText(name.length > room ? `${name.slice(0, room - 1)}…` : name, left + 5, line.y + 4, width - 8)
  }

  #crossOut(pen, { y, height }) {
    pen.globalAlpha = 0.6
    this.#fill(pen, 'paper', 0, y, this.#width, height)
    pen.strokeStyle = this.#colours.trouble
    pen.beginPath()
    for (let x = -height; x < this.#width; x += 8) {
      pen.moveTo(x, y + height)
      pen.lineTo(x + height, y)
    }
    pen.stroke()
    pen.globalAlpha = 1
  }

  /**
   * Draws recent writes and mapped ranges. On a full-size line, the write rate is shown as bars
   * that rise from the bottom, and on a thin line only as colour intensity. A mapped range is
   * marked along the top edge.
   */
  #drawInk({ servers, k }) {
    const pen = this.#clear(1)
    pen.fillStyle = this.#colours.ink
    for (const line of this.#lines) {
      pen.globalAlpha = 1
      for (const { addr, end } of servers[line.server].mapped) {
        const [left, width] = this.#span(line, addr, end)
        if (width > 0) pen.fillRect(left, line.y, Math.max(1, width), line.isWide ? 2 : 1)
      }
      const heat = atob(servers[line.server].heat)
      const bytes = servers[line.server].span_bytes / heat.length
      const offset = line.from - line.server * k
      const edge = slice => Math.round((slice * bytes - offset) * line.scale)
      for (let slice = Math.floor(offset / bytes); slice < heat.length && edge(slice) < this.#width; slice++) {
        const strength = heat.charCodeAt(slice) / 255
        if (strength < 0.04) continue
        const height = line.isWide ? Math.ceil(Math.sqrt(strength) * 12) : line.height
        pen.globalAlpha = Math.min(1, strength * 1.6)
        pen.fillRect(edge(slice), line.y + line.height - height, Math.max(1, edge(slice + 1) - edge(slice)), height)
      }
    }
  }

  /** Outlines an address range, leaving a side open where it wraps to another line. */
  #frame(pen, { addr, end }, thickness) {
    for (const line of this.#lines.filter(line => addr < line.to && end > line.from)) {
      const [left, exact] = this.#span(line, addr, end)
      const width = Math.max(4, exact)
      this.#fill(pen, 'text', left, line.y, width, thickness)
      this.#fill(pen, 'text', left, line.y + line.height - thickness, width, thickness)
      if (addr >= line.from) this.#fill(pen, 'text', left, line.y, thickness, line.height)
      if (end <= line.to) this.#fill(pen, 'text', left + width - thickness, line.y, thickness, line.height)
    }
  }
}

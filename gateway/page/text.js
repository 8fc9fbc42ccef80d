// Number formatting, and HTML templates that escape untrusted text from the cluster.

/**
 * Scales a value to about three digits, and returns `[digits, unit]`. The fixed precision keeps the
 * width steady while the value changes.
 */
function scaled(value, units, base) {
  let step = 0
  for (; value >= 999.5 && step < units.length - 1; step++) value /= base
  return [step ? value.toPrecision(3) : value.toFixed(0), units[step]]
}

export const size = value => scaled(value, ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'], 1024)
export const count = value => scaled(value, ['', 'k', 'M', 'G'], 1000)
export const micros = value => (value ? scaled(value, ['µs', 'ms', 's'], 1000) : ['–', ''])
export const perSecond = ([digits, unit]) => [digits, `${unit}/s`]
export const address = value => `0x${Math.floor(value).toString(16)}`

export function bytes(value) {
  const [digits, unit] = size(value)
  return `${Number(digits)} ${unit}`
}

export function time(seconds) {
  if (seconds < 100) return `${Math.max(0, Math.floor(seconds))} s`
  if (seconds < 6000) return `${Math.floor(seconds / 60)} min`
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h`
  return `${Math.floor(seconds / 86400)} days`
}

export const capital = text => text.charAt(0).toUpperCase() + text.slice(1)

/**
 * Control characters, line separators and bidirectional controls, which could disguise the
 * surrounding text. crates/wire/src/printable.rs has the same list.
 */
const UNSAFE = /[\p{Cc}\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f]/gu

export const printable = text => text.replace(UNSAFE, letter => `\\u{${letter.charCodeAt(0).toString(16)}}`)

class Markup {
  constructor(text) {
    this.text = text
  }
}

function escaped(value) {
  if (value instanceof Markup) return value.text
  if (Array.isArray(value)) return value.map(escaped).join('')
  if (value === false) return ''
  return printable(String(value ?? '')).replace(/[&<>"']/g, letter => `&#${letter.charCodeAt(0)};`)
}

/** A template tag that HTML-escapes every interpolated value, except nested `html` templates. */
export const html = (parts, ...values) =>
  new Markup(parts.reduce((all, part, index) => all + escaped(values[index - 1]) + part))

const shown = new WeakMap()

/**
 * Replaces an element's content, escaping anything that didn't come from an `html` template. To
 * prevent cross-site scripting, this is the only place where we parse HTML.
 */
export function put(element, content) {
  const text = escaped(content)
  if (shown.get(element) === text) return
  shown.set(element, text)
  const template = document.createElement('template')
  template.innerHTML = text
  patch(element, template.content)
}

/**
 * Makes the children of `parent` match those of `wanted`, touching only the DOM nodes that differ.
 * This preserves focus, text selection and clicks in progress across updates.
 */
function patch(parent, wanted) {
  const old = [...parent.childNodes]
  const fresh = [...wanted.childNodes]
  old.slice(fresh.length).forEach(node => node.remove())
  fresh.forEach((node, index) => {
    const present = old[index]
    if (!present) return parent.append(node)
    if (present.isEqualNode(node)) return
    if (present.nodeName !== node.nodeName) return present.replaceWith(node)
    if (node.nodeType === Node.TEXT_NODE) return void (present.data = node.data)
    for (const name of present.getAttributeNames()) if (!node.hasAttribute(name)) present.removeAttribute(name)
    for (const { name, value } of node.attributes) present.setAttribute(name, value)
    patch(present, node)
  })
}

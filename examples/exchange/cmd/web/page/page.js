// Shows the market in the query parameter "symbol". 64-bit integers arrive as strings.
const symbol = new URLSearchParams(location.search).get('symbol') ?? 'ACME';
const maxRows = 100;
const retryDelayMs = 1000;

const $ = (id) => document.getElementById(id);
const dollars = (cents) => (cents / 100).toFixed(2);
const count = (n) => Number(n).toLocaleString('en-US');

let position; // the number of the last trade that is shown; undefined until the first depth arrives
const connected = { depth: false, trades: false };

$('symbol').textContent = symbol;
watchDepth();

// A latest value needs no position: after a reconnect, the first message replaces the book.
function watchDepth() {
  subscribe('depth', {}, watchDepth, (depth) => {
    showDepth(depth);
    if (position === undefined) {
      position = Math.max(0, depth.lastTrade - maxRows);
      watchTrades();
    }
  });
}

// Each connection continues after the last trade, so none is missing or repeated.
function watchTrades() {
  subscribe('trades', { after: position }, watchTrades, (trade) => {
    position = trade.number;
    showTrade(trade);
  });
}

// subscribe opens a feed, and calls reopen if the connection breaks. EventSource would reconnect by
// itself, but to the old URL, and not after an error page from a proxy.
function subscribe(feed, params, reopen, onMessage) {
  const source = new EventSource(`${feed}?${new URLSearchParams({ symbol, ...params })}`);
  source.onopen = () => showConnection(feed, true);
  source.onmessage = (event) => onMessage(JSON.parse(event.data));
  source.onerror = () => {
    source.close();
    showConnection(feed, false);
    setTimeout(reopen, retryDelayMs);
  };
  source.addEventListener('status', ({ data: code }) => {
    if (code === 'InvalidArgument') {
      source.close();
      showNotice('This symbol is not valid.');
    } else if (code === 'OutOfRange' || code === 'DataLoss') {
      showNotice(`The exchange no longer has the trades after number ${position}. The list has restarted.`);
      $('trades').replaceChildren();
      position = 0; // the numbers jump after a restore, so a computed position may be refused again
    }
  });
}

function showDepth({ bids, asks }) {
  const largest = Math.max(...[...bids, ...asks].map((level) => level.quantity));
  const withBar = (level, ...cells) => {
    const row = newRow(...cells);
    row.style.setProperty('--bar', `${100 * level.quantity / largest}%`);
    return row;
  };
  $('bids').replaceChildren(...bids.map((level) => withBar(level, count(level.quantity), dollars(level.price))));
  $('asks').replaceChildren(...asks.map((level) => withBar(level, dollars(level.price), count(level.quantity))));
  $('spread').textContent = bids.length && asks.length ? `$${dollars(asks[0].price - bids[0].price)}` : '–';
}

function showTrade(trade) {
  const time = new Date(trade.time).toLocaleTimeString('en-GB');
  const side = trade.takerSide === 'BUY' ? 'Buy' : 'Sell';
  const row = newRow(trade.number, time, side, dollars(trade.price), count(trade.quantity));
  row.className = side.toLowerCase();
  $('trades').prepend(row);
  $('trades').rows[maxRows]?.remove();
  $('last-price').textContent = `$${dollars(trade.price)}`;
  $('last-trade').textContent = count(trade.number);
}

function showConnection(feed, isConnected) {
  connected[feed] = isConnected;
  const isLive = connected.depth && connected.trades;
  $('connection').textContent = isLive ? 'Live' : 'Connecting';
  $('connection').classList.toggle('live', isLive);
}

function showNotice(text) {
  $('notice').textContent = text;
  $('notice').hidden = false;
}

function newRow(...cells) {
  const row = document.createElement('tr');
  for (const text of cells) row.insertCell().textContent = text;
  return row;
}

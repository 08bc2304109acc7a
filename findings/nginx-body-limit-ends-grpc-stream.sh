#!/usr/bin/env bash
# nginx 1.22.1 (Debian 12) applies client_max_body_size, 1 MiB by default, to the sum of all
# messages of a gRPC stream. A healthy stream of small messages therefore fails after a while, with
# a status that does not mention a limit. The client and the server are grpc-js 1.14.7.
#
# Output seen:
#   default: INTERNAL after 104 messages
#   client_max_body_size 0: OK after 200 messages
set -euo pipefail
dir=$(mktemp -d)
trap 'kill ${pid:-} 2>/dev/null; wait; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq 'nginx=1.22.1-*' 2>/dev/null
dpkg -x nginx_*.deb .
npm install --silent --ignore-scripts --prefix . @grpc/grpc-js@1.14.7
cat >nginx.conf <<END
daemon off; master_process off; pid pid; error_log log; events {}
http {
  access_log off;
  $(printf '%s_temp_path tmp; ' client_body proxy fastcgi uwsgi scgi)
  server { listen unix:$dir/default http2; location / { grpc_pass unix:$dir/server; } }
  server { listen unix:$dir/unlimited http2; client_max_body_size 0; location / { grpc_pass unix:$dir/server; } }
}
END
usr/sbin/nginx -p "$dir" -c nginx.conf &
pid=$!
cat >echo.js <<'END'
const grpc = require('@grpc/grpc-js');
const raw = (bytes) => bytes, socket = (name) => `unix:${process.cwd()}/${name}`;
const run = (name) => new Promise((resolve) => {
  const stream = new grpc.Client(socket(name), grpc.credentials.createInsecure()).makeBidiStreamRequest(
    '/t.T/Echo', raw, raw, new grpc.Metadata({ waitForReady: true }), { deadline: Date.now() + 60000 });
  let n = 0;
  stream.on('data', (message) => (++n < 200 ? stream.write(message) : stream.end())).on('error', () => {});
  stream.on('status', ({ code }) => resolve(`${grpc.status[code]} after ${n} messages`));
  stream.write(Buffer.alloc(10000));
});
const server = new grpc.Server();
server.register('/t.T/Echo', (call) => call.pipe(call), raw, raw, 'bidi');
server.bindAsync(socket('server'), grpc.ServerCredentials.createInsecure(), async () => {
  console.log('default:', await run('default'));
  console.log('client_max_body_size 0:', await run('unlimited'));
  process.exit();
});
END
env -u http_proxy -u https_proxy node echo.js | tee output
grep -qx 'default: INTERNAL after 104 messages' output
grep -qx 'client_max_body_size 0: OK after 200 messages' output

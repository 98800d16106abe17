# The functions that the benchmark of projects runs on its hosts, and that the rows of rows.txt can call.
# FIXTURES is the repository's directory of that name, and SIZE the present number of projects.

ip=192.168.8.120
image=arpanet2-lab
server='"image": "arpanet2-lab", "init": true, "command": ["sh", "-c", "seq 200; exec httpd -f -v -p 8000 -h /etc"]'

# Gives the cluster its images, an issuer of certificates and a receiver of alerts. Arguments: the programs of Caddy and restic.
prepare_cluster() {
    "$FIXTURES/https/import-caddy" "$1"
    "$FIXTURES/backups/import-restic" "$2"
    "$FIXTURES/https/start-issuer" $ip
    arpanet2 https set --issuer https://$ip:14000/dir --issuer-root issuer.pem
    arpanet2 push caddy:2.11.2
    arpanet2 push restic/restic:0.18.1
    printf "$ip %s.example.com\n" shop blog >>/etc/hosts
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own -addext subjectAltName=DNS:own.example.com \
        -addext basicConstraints=CA:FALSE -keyout own.key -out own.pem
    mkdir -p receiver/cgi-bin build
    printf '#!/bin/sh\nprintf "Content-Length: 0\\r\\n\\r\\n"\n' >receiver/cgi-bin/alert
    chmod +x receiver/cgi-bin/alert
    busybox httpd -p 9000 -h receiver >/dev/null 2>&1
    arpanet2 alerts add http://$ip:9000/cgi-bin/alert --name operator
    printf 'FROM %s\nCOPY Dockerfile /\n' $image >build/Dockerfile
    docker save -o image.tar $image
}

fail() {
    echo "$1" >&2
    exit 1
}

# Sends a request to the agent. Arguments: the path, and options of curl.
agent() {
    curl -sS --fail-with-body --unix-socket /run/arpanet2/agent.sock "http://localhost$@" >response.$$ || fail "$(cat response.$$)"
    cat response.$$
}

# Prints the request that applies a service. Arguments: its name, and further fields of its container and of its spec.
spec() {
    echo "{\"spec\": {\"name\": \"$1\", \"container\": {$server, \"checks\": [{\"probe\": \"tcp:8000\"}]${2:+, $2}}${3:+, $3}}}"
}

apply() {
    agent /v1/deployments/wait --json "$(spec "$@")"
}

job='"jobs": {"report": {"schedule": "0 3 1 1 *", "command": "echo hello"}}'
secret='"files": [{"path": "/run/secrets/key", "content": "QXBwbGVz"}]'

# Prints the request that applies a version of blog/web.
blog() {
    spec blog/web "\"env\": {\"VERSION\": \"$1\"}" "\"urls\": [\"https://blog.example.com\"], \"url_port\": 8000, $job, $secret"
}

# Prints the request that returns blog/web to the revision before its present one.
earlier_revision() {
    agent /v1/deployments/blog/web/history | jq -c '{to: .[1].number}'
}

token_id() {
    agent /v1/tokens | jq -r '.[0].id'
}

# Prints the request that runs a command in the project blog.
blog_command() {
    spec blog/web | jq -c '.command = ["echo", "hello"]'
}

# Prints the request that runs a container with this name.
container() {
    echo "{\"name\": \"$1\", $server, \"nets\": [\"10.1.0.0/16\"]}"
}

# Starts the project with this number, which is not measured itself. The number selects its features.
add_project() {
    case $1 in
    *1)
        echo "$ip p$1.example.com" >>/etc/hosts
        labels="\"arpanet.url\": \"https://p$1.example.com\", \"arpanet.port\": \"8000\""
        [ $(($1 % 100)) != 1 ] || labels="$labels, \"arpanet.backup\": \"daily\""
        echo "{\"services\": {\"web\": {$server, \"volumes\": [\"data:/data\"], \"labels\": {$labels}}}, \"volumes\": {\"data\": {}}}" |
            docker compose -p "p$1" -f - up -d
        [ $(($1 % 100)) != 1 ] || arpanet2 backups create "p$1/web"
        ;;
    *2) apply "p$1/api" "\"ingress\": [\"$((10000 + $1)):8000\"]" ;;
    *3) apply "p$1/store" '"mounts": ["data:/data"]' ;;
    *4) apply "p$1/worker" "" "$job, $secret" ;;
    *05 | *55 | 5) apply "p$1/web" "" '"replicas": 2' ;;
    *06 | *56 | 6) apply "p$1/db1" '"labels": {"arpanet.group": "db"}' '"leader": "tcp:8000"' ;;
    *07 | *57 | 7) apply "p$1/web" && apply "p$1/web" '"env": {"VERSION": "2"}' ;;
    *8) apply "p$1/web" && agent "/v1/deployments/p$1/web/stop/wait" -X POST ;;
    *) apply "p$1/app$1" "\"env\": {\"SETTINGS\": \"$(seq -s , "$1")\"}" ;;
    esac
}

remove_project() {
    case $1 in
    *1) docker compose -p "p$1" down -v ;;
    *) agent "/v1/projects/p$1?volumes=true" -X DELETE ;;
    esac
}

# Fails unless the cluster has this number of the projects that add_project starts, and those that the rows start.
check_projects() {
    count=$(agent /v1/deployments | jq '[.[].name | split("/")[0] | select(test("^(p[0-9]+|shop|blog)$"))] | unique | length')
    [ "$count" = "$1" ] || fail "the cluster has $count projects instead of $1"
}

# Waits until a project's URL responds, and sends it some requests.
send_requests() {
    curl -fsS --cacert root.pem --retry 20 --retry-delay 1 --retry-all-errors "https://$1.example.com/group"
    curl -fsS --cacert root.pem "https://$1.example.com/group?[1-50]"
}

# Runs a command that does not end by itself, until it prints a text. Arguments: the text, and the command.
until_line() {
    text=$1
    shift
    rm -f lines
    mkfifo lines
    "$@" >lines &
    sed "/$text/q" <lines
    kill $! 2>/dev/null || true
}

# Sends a command of WebDriver, and prints its value. Arguments: the path within the session, and the body.
browser() {
    curl -sS --retry 5 --retry-connrefused --json "$2" "http://127.0.0.1:9515/session$(cat session)$1" |
        jq -c 'if .value.error? // false then .value.message | halt_error else .value end'
}

# Starts the server of the page and headless Chromium, and gives that the token.
open_browser() {
    setsid arpanet2 ui --json >page.json 2>page.log </dev/null &
    echo $! >servers
    HOME=$PWD TMPDIR=$PWD setsid chromedriver --port=9515 >chromedriver.log 2>&1 </dev/null &
    echo $! >>servers
    : >session
    sleep 0.3
    options='"args": ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--disable-component-update",
        "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--window-size=1280,900"]'
    id=$(browser "" "{\"capabilities\": {\"alwaysMatch\": {\"timeouts\": {\"script\": 10000}, \"goog:chromeOptions\": {$options}}}}")
    echo "$id" | jq -r '"/" + .sessionId' >session
    browser /url "$(jq -c '{url}' page.json)"
}

close_browser() {
    curl -sS -X DELETE "http://127.0.0.1:9515/session$(cat session)"
    xargs kill <servers
}

# Loads a view until it is complete and has a text. Prints the milliseconds since the navigation, and the view's text, as JSON.
view() {
    browser /url "{\"url\": \"http://127.0.0.1:9521$1\"}" >/dev/null
    browser /execute/sync "$(jq -nc --arg text "$2" '{args: [$text], script: "return new Promise(resolve => {
        const poll = () => {
            const text = document.querySelector(`main`)?.innerText ?? ``;
            const isComplete = text.includes(arguments[0]) && !/Loading|Tracing|is not available/.test(text);
            isComplete ? resolve([performance.now(), text]) : requestAnimationFrame(poll);
        };
        poll();
    })"}')"
}

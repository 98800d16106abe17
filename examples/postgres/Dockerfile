# The tag names Debian's release, because another release can sort text differently, which breaks indexes.
FROM postgres:18-trixie
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl etcd-server python3-pip \
    && rm -rf /var/lib/apt/lists/* \
    && pip install --no-cache-dir --break-system-packages 'patroni[etcd3,psycopg3]==4.1.6'
COPY patroni.yml /etc/patroni.yml
COPY member.py /usr/local/lib/member.py
ENV PGDATA=/var/lib/postgresql/pgdata PATRONICTL_CONFIG_FILE=/etc/patroni.yml
RUN chmod 644 /etc/patroni.yml /usr/local/lib/member.py
USER postgres

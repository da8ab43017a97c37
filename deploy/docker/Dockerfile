# docker build --file deploy/docker/Dockerfile --tag cute-logger --tag cute-logger:0.18.0 .
FROM python:3.14-slim-bookworm AS build
COPY deploy/docker/requirements.txt /src/deploy/docker/
RUN python -m venv /opt/cute \
    && /opt/cute/bin/pip install --no-cache-dir --require-hashes --requirement /src/deploy/docker/requirements.txt
COPY . /src
RUN /opt/cute/bin/pip install --no-cache-dir --no-deps /src

FROM python:3.14-slim-bookworm
# The base image has no bytecode, so every start would compile the standard library again.
RUN python -m compileall -q -x site-packages /usr/local/lib/python3.14
COPY --from=build /opt/cute /opt/cute
# A new Docker volume takes its owner from the folder at which it is mounted.
RUN install --directory --owner=10001 --group=10001 --mode=0700 /var/lib/cute /secrets /backups
ENV PATH=/opt/cute/bin:$PATH \
    CUTE_DATA=/var/lib/cute \
    CUTE_LOG_FORMAT=json
USER 10001:10001
VOLUME /var/lib/cute
EXPOSE 8101 9101
ENTRYPOINT ["cute"]
CMD ["node"]
